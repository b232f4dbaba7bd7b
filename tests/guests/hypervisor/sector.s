# A guest of one boot sector for QEMU's machine pc. It appends numbered records to its disk, one in each sector from 1 MiB on, and tells the
# serial port about each one that was acknowledged. A record names the boot that wrote it. The guest powers off at the power button.
.code16
.set record, 0x8000
    xor %ax, %ax
    mov %ax, %ss
    mov %ax, %ds
    mov %ax, %es
    # An emulator checks each write to a page with code.
    mov $0x7000, %sp
    cld
    # On an emulated host, the 18 interrupts a second of the PIT take a quarter of the processor. So it gets mode 0, which counts only once,
    # and the registers A and B of the RTC ask for two interrupts a second.
    mov $0x30, %al
    out %al, $0x43
    out %al, $0x40
    out %al, $0x40
    mov $0x2f0a, %ax
    out %ax, $0x70
    mov $0x420b, %ax
    out %ax, $0x70
    # ACPI's register PM1_EN: notice the power button.
    mov $0x602, %dx
    mov $0x100, %ax
    out %ax, %dx
    # Finds the first empty sector by halving.
    mov $4096, %ebp
find:
    add %ebp, sector
    mov $0x42, %ah
    call disk
    cmpb $0, record
    jne found
    sub %ebp, sector
found:
    shr %ebp
    jnz find
    mov $record, %di
    mov $512, %cx
    xor %al, %al
    rep stosb
    rdtsc
    mov %eax, %ebx
    mov $record + 6, %di
    mov $' ', %al
    stosb
    mov $8, %cx
    call hexadecimal
    movb $'\n', (%di)
write:
    incl sector
    mov sector, %ebx
    shl $8, %ebx
    mov $record, %di
    mov $6, %cx
    call hexadecimal
    mov $0x43, %ah
    call disk
    mov $0x3f8, %dx
    mov $acknowledged, %si
    mov $13, %cx
    rep outsb
    mov $record, %si
    mov $16, %cx
    rep outsb
    sti
    # The assembler gets this number of interrupts between two records.
    .rept PAUSE
    hlt
    .endr
    # PM1_STS
    mov $0x600, %dx
    in %dx, %ax
    and $0x100, %ax
    jz write
    # PM1_CNT: enter the sleep state "off".
    mov $0x604, %dx
    mov $0x2000, %ax
    out %ax, %dx
    jmp write
# The BIOS function in AH, "extended read" or "extended write", until it succeeds.
disk:
    xor %al, %al
    pushal
    mov $0x80, %dl
    mov $request, %si
    movw $1, 2(%si)
    int $0x13
    popal
    jc disk
    ret
# Writes the first CX digits of EBX to DI.
hexadecimal:
    rol $4, %ebx
    mov %bl, %al
    and $15, %al
    cmp $10, %al
    sbb $0x69, %al
    das
    stosb
    loop hexadecimal
    ret
acknowledged:
    .ascii "acknowledged "
# Its size, the number of sectors, the address of the data, and the sector.
request:
    .word 16, 1, record, 0
sector:
    .quad 2047
.org 510
    .word 0xaa55
