# A boot sector that appends numbered sectors to its disk, about four a second: sector N starts with
# the number N. When it boots, it reads the sectors back and continues at the first missing one. It
# therefore reports a number twice only if an acknowledged write was lost.
#
# Each line on the serial port is a letter and a sector number in hexadecimal: B for the first missing
# sector after a boot, W for an acknowledged write, and E for an I/O error.
#
# SeaBIOS does not negotiate virtio's flush feature, so QEMU flushes each write before it completes.
	.set BUFFER, 0x8000
	.set READ, 0x4200
	.set WRITE, 0x4300

	.code16
	.globl _start
_start:	xor %ax, %ax
	mov %ax, %ds
	mov %ax, %ss
	mov $0x7c00, %sp
	sti
scan:	incw sector
	mov $READ, %ax
	call disk
	mov sector, %ax
	cmp %ax, BUFFER
	je scan
	mov $'B', %al
	call report
append:	mov sector, %ax
	mov %ax, BUFFER
	mov $WRITE, %ax
	call disk
	mov $'W', %al
	call report
	incw sector
	.rept 4			# timer ticks of 55 ms
	hlt
	.endr
	jmp append

disk:	mov $packet, %si
	mov $0x80, %dl
	int $0x13
	jc failed
	ret
failed:	mov $'E', %al
	call report
halt:	hlt
	jmp halt

report:	mov $0x3f8, %dx
	out %al, %dx
	mov sector, %di
	mov $4, %cx
digit:	rol $4, %di
	mov %di, %bx
	and $15, %bx
	mov digits(%bx), %al
	out %al, %dx
	loop digit
	mov $'\n', %al
	out %al, %dx
	ret

digits:	.ascii "0123456789abcdef"
packet:	.word 16, 1, BUFFER, 0	# the disk address packet of int 13h
sector:	.quad 0
	.org 510
	.word 0xaa55
