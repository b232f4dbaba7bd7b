# A boot sector that writes numbered records to all of its disks, one record at each tick of its timer.
#
# Record N is a sector that repeats the number N. It lies at sector FIRST + N * STRIDE % SECTORS of each disk. Sector 1 of the first disk has
# the last record that all disks have acknowledged, and the guest goes on from there after a restart. The guest then prints a dot.
.code16
.set FIRST, 2048
.set STRIDE, 7919
.set SECTORS, 40960
.set BUFFER, 0x8000
    xor %ax, %ax
    mov %ax, %ss
    mov %ax, %ds
    mov %ax, %es
    mov $0x7c00, %sp
    cld
    mov $0x42, %bh
    mov $0x80, %bl
    mov $1, %edx
    call transfer
next:
    sti
    hlt
    mov BUFFER, %eax
    inc %eax
    mov $BUFFER, %di
    mov $128, %cx
    rep stosl
    mov $STRIDE, %ecx
    mul %ecx
    mov $SECTORS, %ecx
    div %ecx
    add $FIRST, %edx
    mov $0x43, %bh
    # The BIOS counts its disks at this address.
    mov 0x475, %bl
    add $0x80, %bl
each_disk:
    dec %bl
    call transfer
    cmp $0x80, %bl
    jne each_disk
    mov $1, %edx
    call transfer
    mov $'.', %al
    call print
    jmp next

# Calls the BIOS function %bh, an extended read or write, for sector %edx of disk %bl. After an error, it prints `E` and halts.
transfer:
    pushal
    mov $0x7c00 + request, %si
    movw $1, 2(%si)
    mov %edx, 8(%si)
    mov %bh, %ah
    xor %al, %al
    mov %bl, %dl
    int $0x13
    popal
    jc failed
    ret
failed:
    mov $'E', %al
    call print
    cli
    hlt
print:
    mov $0x3f8, %dx
    out %al, %dx
    ret
# Its size, the number of sectors, the address of the data, and the first sector.
request:
    .word 16, 1, BUFFER, 0
    .quad 0
.org 510
    .word 0xaa55
