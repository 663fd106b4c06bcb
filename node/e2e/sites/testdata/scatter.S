# A boot sector that writes 20 pages a second, of random bytes, to random places between the first MiB and the first GiB
# of its disk. It prints a dot for each.
	.set BUFFER, 0x8000
	.code16
	.globl _start
_start:	xor %ax, %ax
	mov %ax, %ds
	mov %ax, %es
	mov %dl, drive
	cld
	rdtsc
	or $1, %eax
	mov %eax, %ebp
tick:	mov 0x46c, %ax		# the BIOS counts 18.2 ticks a second
wait:	sti
	hlt
	cmp 0x46c, %ax
	je wait
	call write
	incb count
	cmpb $10, count
	jb tick
	movb $0, count
	call write
	jmp tick

write:	mov $BUFFER, %di
	mov $1024, %cx
fill:	call random
	stosl
	loop fill
	call random
	shr $14, %eax
	cmp $256, %eax
	jae 1f
	add $256, %eax
1:	shl $3, %eax
	mov %eax, sector
	mov $packet, %si
	movw $8, 2(%si)
	mov drive, %dl
	mov $0x4300, %ax
	int $0x13
	jc 2f
	mov $0x3f8, %dx
	mov $'.', %al
	out %al, %dx
2:	ret

random:	mov %ebp, %eax		# xorshift
	shl $13, %eax
	xor %eax, %ebp
	mov %ebp, %eax
	shr $17, %eax
	xor %eax, %ebp
	mov %ebp, %eax
	shl $5, %eax
	xor %eax, %ebp
	mov %ebp, %eax
	ret

drive:	.byte 0
count:	.byte 0
	.align 4
packet:	.word 16, 8, BUFFER, 0
sector:	.quad 0
	.org 510
	.word 0xaa55
