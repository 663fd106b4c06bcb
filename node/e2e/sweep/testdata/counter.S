# A boot sector that counts in sector 1 of its disk, about six times a second.
#
# Each line on the serial port is a letter and the counter in hexadecimal: B for what the disk has at
# a boot, W for an acknowledged write, X if the disk has wrong content, and E for an I/O error.
# A dot precedes the line of a write, and is printed before that write begins.
#
# SeaBIOS does not negotiate virtio's flush feature, so QEMU flushes each write before it completes.
	.set BUFFER, 0x8000
	.set READ, 0x4200
	.set WRITE, 0x4300
	.set STRIDE, 128	# each such sector below END starts with its own number
	.set END, 2048
	.set HOTPLUG, 0xcc0	# the ports of QEMU's ACPI PCI hotplug on q35
	.set BUSES, 8

	.code16
	.globl _start
_start:	xor %ax, %ax
	mov %ax, %ds
	mov %ax, %ss
	mov $0x7000, %sp	# under emulation, a write to a page with code is slow
	sti
scan:	addl $STRIDE, sector
	mov sector, %ebp
	call check
	cmp $END - STRIDE, %bp
	jne scan
	movl $1, sector
	mov $READ, %ax
	call disk
	mov BUFFER, %ebp
	mov $'B', %al
	call report
count:	inc %ebp
	mov %ebp, BUFFER
	mov $0x3f8, %dx
	mov $'.', %al
	out %al, %dx
	mov $WRITE, %ax
	call disk
	mov $'W', %al
	call report
	.rept 3			# timer ticks of 55 ms
	hlt
	.endr
	call check
	mov $BUSES, %ecx	# releases each device that QEMU wants to unplug
eject:	lea -1(%ecx), %eax
	mov $HOTPLUG + 16, %dx	# selects the bus
	out %eax, %dx
	mov $HOTPLUG + 4, %dx	# the slots with a request
	in %dx, %eax
	mov $HOTPLUG + 8, %dx
	out %eax, %dx
	loop eject
	jmp count

check:	mov $READ, %ax
	call disk
	mov $'X', %al
	cmp BUFFER, %ebp
	jne report
	ret

disk:	pushal
	movw $1, blocks		# an error has changed it
	mov $packet, %si
	mov $0x80, %dl
	int $0x13
	popal
	jnc done
	push %ax
	mov $'E', %al
	call report
	pop %ax
	hlt
	jmp disk

report:	mov $0x3f8, %dx
	out %al, %dx
	mov $8, %cx
digit:	rol $4, %ebp
	mov %bp, %bx
	and $15, %bx
	mov digits(%bx), %al
	out %al, %dx
	loop digit
	mov $'\n', %al
	out %al, %dx
done:	ret

digits:	.ascii "0123456789abcdef"
packet:	.word 16		# the disk address packet of int 13h
blocks:	.word 1, BUFFER, 0
sector:	.quad 0
	.org 510
	.word 0xaa55
