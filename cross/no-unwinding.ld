/* The shipped programs abort when they panic, and have no symbols to name in a back trace. Without the tables that unwind the stack, they are
   a tenth smaller, and the agent locks less memory. The compiler's own library brings the tables along whatever it is told. */
SECTIONS { /DISCARD/ : { *(.eh_frame) *(.gcc_except_table .gcc_except_table.*) } } INSERT AFTER .text;
