# The guest of the year: a boot sector for QEMU's machine q35. Four times a second, it raises the number in the second sector of its disk, and
# then prints it as <0000002a>. So it never prints a number twice, unless its disk has lost a write. It powers off at the power button.
.code16
.set NUMBER, 0x8000
    xor %ax, %ax
    mov %ax, %ss
    mov %ax, %ds
    mov $0x7c00, %sp
    # ACPI's register PM1_EN: notice the power button.
    mov $0x602, %dx
    mov $0x100, %ax
    out %ax, %dx
read:
    mov $0x42, %ah
    call disk
    jc read
count:
    sti
    .rept 4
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
    jmp count
write:
    incl NUMBER
    mov $0x43, %ah
    call disk
    jc count
    mov $0x3f8, %dx
    mov $'<', %al
    out %al, %dx
    mov NUMBER, %ebx
    mov $8, %cx
digit:
    rol $4, %ebx
    mov %bx, %si
    and $15, %si
    mov digits(%si), %al
    out %al, %dx
    loop digit
    mov $'>', %al
    out %al, %dx
    jmp count
# The BIOS function in %ah: extended read or write. A restore test takes more than 16 KiB as a sign of life.
disk:
    xor %al, %al
    mov $0x80, %dl
    mov $request, %si
    movw $40, 2(%si)
    int $0x13
    ret
digits:
    .ascii "0123456789abcdef"
# Its size, the number of sectors, the address of the data, and the first sector.
request:
    .word 16, 40, NUMBER, 0
    .quad 1
.org 510
    .word 0xaa55
