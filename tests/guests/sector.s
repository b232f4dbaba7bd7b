# The smallest guest: a boot sector for QEMU's machine q35. It prints `!` on the serial port, and powers off at the power button. If its disk
# has more than 16 MiB, it writes to a new place behind that at each tick of its timer.
.code16
    xor %ax, %ax
    mov %ax, %ss
    mov %ax, %ds
    mov $0x7c00, %sp
    mov $0x3f8, %dx
    mov $'!', %al
    out %al, %dx
    # ACPI's register PM1_EN: notice the power button.
    mov $0x602, %dx
    mov $0x100, %ax
    out %ax, %dx
wait:
    sti
    hlt
    # The BIOS function "extended write".
    mov $0x4300, %ax
    mov $0x80, %dl
    mov $0x7c00 + request, %si
    movw $1, 2(%si)
    addl $8, 8(%si)
    int $0x13
    # PM1_STS
    mov $0x600, %dx
    in %dx, %ax
    and $0x100, %ax
    jz wait
    # PM1_CNT: enter the sleep state "off".
    mov $0x604, %dx
    mov $0x2000, %ax
    out %ax, %dx
    jmp wait
# Its size, the number of sectors, the address of the data, and the first sector.
request:
    .word 16, 1, 0x7c00, 0
    .quad 32768
.org 510
    .word 0xaa55
