# The guest of `vmctl selftest`: a Multiboot kernel that keeps changing its memory and its disks, and checks both. It needs
# no file of the host. `go test ./node/service/selfcheck -update` assembles it into kernel.bin.
#
# Each step writes its number to some pages of a ring. It then reads a block of each disk into the next page, by DMA, and
# writes its number to that block. A register holds the sum that the ring must have, so a stale page or block shows.
# The serial port gets "booted", and then "right" or "wrong" for each comparison.
#
# ebp: the step   esi: the expected sum   edi: the current device

	.set IDT, 0x200000
	.set STACK, 0x300000
	.set DEVICES, 0x400000
	.set RING, 0x1000000
	.set RING_BYTES, 0x1000000
	.set PAGE, 4096
	.set BLOCKS, 16

	# Each legacy virtio device has a virtqueue, and then these fields.
	.set DATA, 0xe000
	.set PORT, 0xf000
	.set QUEUE, 0xf004 # 0 for a disk, and 1 (transmit) for a NIC
	.set AVAILABLE, 0xf008
	.set USED, 0xf00c
	.set REQUEST, 0xf010
	.set STATUS, 0xf020
	.set DEVICE_BYTES, 0x10000

	.macro send port, value
	mov $\value, %al
	out %al, $\port
	.endm
	.macro register offset
	mov PORT(%edi), %edx
	add $\offset, %edx
	.endm

	.code32
	.globl _start
header:	.long 0x1badb002, 0x10000, -(0x1badb002 + 0x10000), header, header, 0, 0, _start
_start:	lgdt gdtr
	ljmp $8, $1f
1:	mov $STACK, %esp
	mov $booted, %ebx
	call print

	# A timer of 250 Hz ends each hlt. All of the PIC's vectors get the handler, because of spurious interrupts.
	mov $8, %ecx
1:	mov $timer, %eax
	mov %ax, IDT + 31 * 8(, %ecx, 8)
	movl $0x8e000008, IDT + 31 * 8 + 2(, %ecx, 8)
	shr $16, %eax
	mov %ax, IDT + 31 * 8 + 6(, %ecx, 8)
	loop 1b
	lidt idtr
	send 0x20, 0x11
	send 0x21, 32
	send 0x21, 4
	send 0x21, 1
	send 0x21, 0xfe
	send 0x43, 0x34
	send 0x40, 0xa5
	send 0x40, 0x12
	sti

	mov $DEVICES, %edi
	mov $0x80000000, %ebx
scan:	mov %ebx, %eax # every function of the first 32 PCI buses
	call config
	xor %ecx, %ecx
	cmp $0x10011af4, %eax
	je 1f
	inc %ecx
	cmp $0x10001af4, %eax
	jne 2f
1:	call attach
2:	add $0x100, %ebx
	cmp $0x80200000, %ebx
	jb scan

	xor %ebp, %ebp
	xor %esi, %esi
	mov $RING_BYTES, %ecx # the BIOS has used some of this memory
1:	mov %esi, RING - PAGE(%ecx)
	sub $PAGE, %ecx
	jnz 1b
step:	inc %ebp
	mov $4, %ecx
1:	call take
	mov %ebp, (%ebx)
	add %ebp, %esi
	loop 1b
	mov $DEVICES - DEVICE_BYTES, %edi
device:	add $DEVICE_BYTES, %edi
	cmpl $0, PORT(%edi)
	je compare
	cmpl $0, QUEUE(%edi)
	jne nic

	call take
	mov %ebp, %eax
	sub $BLOCKS, %eax
	jb 1f
	add %eax, %esi
1:	xor %eax, %eax
	call transfer
	lea DATA(%edi), %ebx
	mov %ebp, (%ebx)
	mov $1, %eax
	call transfer
	jmp device

nic:	test $3, %ebp
	jnz device
	call idle
	jne device
	lea DATA(%edi), %eax # virtio's header of 10 bytes, and a broadcast of the experimental EtherType
	movl $0xffffffff, 10(%eax)
	movl $0x0002ffff, 14(%eax)
	movw $0xb588, 22(%eax)
	mov %eax, (%edi)
	movl $70, 8(%edi)
	call submit
	jmp device

compare: hlt
	hlt
	test $15, %ebp
	jnz step
	mov %esi, %eax
	mov $RING_BYTES, %ecx
1:	sub RING - PAGE(%ecx), %eax
	sub $PAGE, %ecx
	jnz 1b
	mov $right, %ebx
	test %eax, %eax
	jz 1f
	mov $wrong, %ebx
1:	call print
	jmp step

# take returns the ring's next page in ebx, and removes its value from the sum.
take:	addl $PAGE, STACK
	mov STACK, %ebx
	and $RING_BYTES - 1, %ebx
	add $RING, %ebx
	sub (%ebx), %esi
	ret

# transfer reads (eax is 0) or writes (1) the step's block, to or from the page at ebx.
transfer: mov %eax, REQUEST(%edi)
	mov %ebp, %edx
	and $BLOCKS - 1, %edx
	shl $3, %edx
	mov %edx, REQUEST + 8(%edi)
	lea REQUEST(%edi), %edx
	mov %edx, (%edi)
	movl $16, 8(%edi)
	movl $0x10001, 12(%edi)
	mov %ebx, 16(%edi)
	movl $PAGE, 24(%edi)
	add %eax, %eax
	xor $0x20003, %eax
	mov %eax, 28(%edi)
	lea STATUS(%edi), %edx
	mov %edx, 32(%edi)
	movl $1, 40(%edi)
	movl $2, 44(%edi)
	call submit
1:	hlt
	call idle
	jne 1b
	ret

# submit offers the chain that begins with descriptor 0.
submit:	mov AVAILABLE(%edi), %eax
	incw 2(%eax)
	mov QUEUE(%edi), %eax
	register 16
	out %ax, %dx
	ret

# idle sets the zero flag if the device has completed all requests.
idle:	mov AVAILABLE(%edi), %eax
	mov USED(%edi), %edx
	mov 2(%eax), %ax
	cmp 2(%edx), %ax
	ret

# attach sets up queue ecx of the PCI function ebx, and advances edi.
attach:	lea 4(%ebx), %eax
	call config
	or $0x405, %eax # I/O and DMA, without interrupts
	out %ax, %dx
	lea 16(%ebx), %eax
	call config
	and $0xfffc, %eax
	mov %eax, PORT(%edi)
	mov %ecx, QUEUE(%edi)
	register 18
	xor %eax, %eax # a reset, because the BIOS has used the device
	out %al, %dx
	mov $3, %al
	out %al, %dx
	register 4
	lea -1(%ecx), %eax
	and $1 << 9, %eax # without the feature FLUSH, QEMU would flush each write of a disk
	out %eax, %dx
	register 14
	mov %ecx, %eax
	out %ax, %dx
	register 12
	in %dx, %ax
	lea (%eax, %eax, 8), %edx
	lea 6 + PAGE - 1(%edi, %edx, 2), %edx
	and $-PAGE, %edx
	mov %edx, USED(%edi)
	shl $4, %eax
	add %edi, %eax
	mov %eax, AVAILABLE(%edi)
	register 8
	mov %edi, %eax
	shr $12, %eax
	out %eax, %dx
	register 18
	mov $7, %al
	out %al, %dx
	add $DEVICE_BYTES, %edi
	mov %ebx, %ecx
	mov $found, %ebx
	call print
	mov %ecx, %ebx
	ret

# config reads the PCI register at the address eax.
config:	mov $0xcf8, %edx
	out %eax, %dx
	mov $0xcfc, %edx
	in %dx, %eax
	ret

# print writes the line at ebx to the serial port.
print:	mov $0x3f8, %edx
1:	mov (%ebx), %al
	out %al, %dx
	inc %ebx
	cmp $10, %al
	jne 1b
	ret

timer:	push %eax
	send 0x20, 0x20
	pop %eax
	iret

gdt:	.quad 0, 0x00cf9b000000ffff
gdtr:	.word 15
	.long gdt
idtr:	.word 40 * 8 - 1
	.long IDT
booted:	.ascii "booted\n"
found:	.ascii "attached\n"
right:	.ascii "right\n"
wrong:	.ascii "wrong\n"
	.org 1024
