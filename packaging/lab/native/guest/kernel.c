// A Multiboot kernel that loads its memory and its virtio or SATA disk. Package native gives the orders.

typedef unsigned char u8;
typedef unsigned short u16;
typedef unsigned u32;
typedef unsigned long long u64;

#define AT(type, address) ((volatile type *)(address))
#define APIC(offset) (*AT(u32, 0xfee00000 + (offset)))
#define HPET(offset) (*AT(u32, 0xfed00000 + (offset)))
#define OUT(type, port, value) __asm__ volatile("out %0, %w1" ::"a"((type)(value)), "d"(port) : "memory")
#define IN(type, port) ({ type value; __asm__ volatile("in %w1, %0" : "=a"(value) : "d"(port)); value; })

enum { COUNTERS = 0x200000, RING = 0x210000, REQUESTS = 0x220000, NIC_RING = 0x230000, FRAMES = 0x240000, BUFFERS = 4 << 20, AREA = 32 << 20 };
enum { RECEIVE_RING = 0x250000, RECEIVED_FRAMES = 0x260000 };
enum { PAGE = 4096, SECTOR = 512, LINE = 128, LINES = PAGE / LINE, STAMPED_BLOCKS = 4096 };
enum { APIC_SPURIOUS = 0xf0, APIC_TIMER = 0x320, APIC_PERIOD = 0x380, APIC_DIVIDER = 0x3e0, MILLISECOND = 1000000 };
enum { HPET_ENABLE = 0x10, HPET_COUNTER = 0xf0, TICKS_PER_MICROSECOND = 100 };
enum { SERIAL_DATA = 0x3f8, SERIAL_FIFO = 0x3fa, SERIAL_STATUS = 0x3fd };

// These three declarations have their counterparts in guest.go.
enum { REST, FILL, DIRTY, WRITE, CHURN, CHECK, COMMIT, DISABLE_CACHE, READ, SERVE };
static struct { u32 kind, pages, rate, places, stride, parts, sectors, depth, random, flush; } order;
static volatile struct { u32 orders, microseconds, pages, writes, disk_errors, wrong_blocks, wrong_sums, reads; } *const counters = (void *)COUNTERS;

// Interrupts are enabled only in doze, so their handler returns straight to its caller. It restores the stack pointer, which doze
// keeps above the stack, because under KVM on an emulated host an interrupt may arrive within the handler.
__asm__(".text; .align 4; .long 0x1badb002, 0, -0x1badb002\n"
	".globl _start; _start: lgdt 3f; ljmp $8, $1f; 1: mov $0x1f0000, %esp; call run\n"
	"wake: movl $0, 0xfee000b0; mov 0x1f0100, %esp; ret\n"
	"doze: mov %esp, 0x1f0100; sti; hlt; cli; ret\n"
	".align 8; 2: .quad 0, 0x00cf9b000000ffff, 0x00cf93000000ffff; 3: .word 23; .long 2b");
void wake(void), doze(void);

static u32 seed = 2463534242;

static u32 xorshift(u32 x) {
	x ^= x << 13;
	x ^= x >> 17;
	return x ^ (x << 5);
}

static u32 random_below(u32 limit) {
	seed = xorshift(seed);
	return ((u64)seed * limit) >> 32;
}

// Memory.

// The area's checksum lives in CR2, which is unused without paging, and so travels with the CPU's state.
static u32 expected_sum(void) {
	u32 sum;
	__asm__ volatile("mov %%cr2, %0" : "=r"(sum));
	return sum;
}

static void expect_sum(u32 sum) {
	__asm__ volatile("mov %0, %%cr2" ::"r"(sum));
}

static u32 summed_pages;

static u32 sum_area(void) {
	u32 sum = 0;
	for (u32 at = AREA; at < AREA + summed_pages * PAGE; at += 4)
		sum += *AT(u32, at) * (at + 1);
	return sum;
}

// fill makes half of each page random.
static void fill(u32 start, u32 pages) {
	u32 value = seed;
	for (u32 page = start; page < start + pages * PAGE; page += PAGE) {
		for (u32 at = page; at < page + PAGE / 2; at += 4) {
			value = xorshift(value);
			*AT(u32, at) = value;
		}
	}
	seed = value;
}

static void dirty_page(u32 page) {
	u32 value = seed;
	for (u32 at = page; at < page + PAGE; at += LINE)
		*AT(u32, at) = value;
}

// churn_page changes a random run of lines. Only the differences go into the checksum, so overwriting a stale word does
// not hide it. There are few values, so that lines often return to an earlier content.
static void churn_page(u32 page) {
	u32 first = random_below(LINES);
	u32 last = first + random_below(LINES - first);
	u32 value = random_below(4) * 0x9e3779b9;
	u32 sum = expected_sum();

	for (u32 line = first; line <= last; line++) {
		u32 at = page + line * LINE + line * 4;
		sum += (value - *AT(u32, at)) * (at + 1);
		*AT(u32, at) = value;
	}
	expect_sum(sum);
}

// dirty_memory does the work of the time that has passed. A guest that was held up catches up with 20 ms at most.
static void dirty_memory(u32 microseconds) {
	static u32 owed; // in 1/10,000 of a page

	owed += (microseconds < 20000 ? microseconds : 20000) * (order.rate / 100);
	for (; owed >= 10000; owed -= 10000) {
		u32 page = AREA + random_below(order.pages) * PAGE;
		if (order.kind == CHURN)
			churn_page(page);
		else
			dirty_page(page);
		counters->pages++;
	}
}

// The disk, through legacy virtio with MSI-X. Each slot has one request in flight.

enum { FEATURES = 4, QUEUE_PAGE = 8, QUEUE_SIZE = 12, QUEUE_SELECT = 14, QUEUE_NOTIFY = 16, STATUS = 18, QUEUE_VECTOR = 22 };
enum { DISK_READ = 0, DISK_WRITE = 1, DISK_FLUSH = 4 };
enum { HAS_NEXT = 1, DEVICE_WRITES = 2 };
struct descriptor { u64 address; u32 length; u16 flags, next; };
struct request { u32 type, unused; u64 sector; u8 status; };

static u32 port, queue_size, in_flight, next_place;
static u16 offered, completed;
static volatile u16 *available, *used;
static u32 stamps[STAMPED_BLOCKS]; // what each sector of a block must begin with
static u32 is_unchecked;           // the reads in flight are those of READ

static u32 pci_read(u32 address) {
	OUT(u32, 0xcf8, (1u << 31) | address);
	return IN(u32, 0xcfc);
}

static void pci_set_bits(u32 address, u32 bits) {
	u32 before = pci_read(address);
	OUT(u32, 0xcfc, before | bits);
}

// pci_find returns 0 if the root bus has no device with that ID.
static u32 pci_find(u32 id) {
	for (u32 device = 0; device < 32 << 11; device += 1 << 11) {
		if (pci_read(device) == id)
			return device;
	}
	return 0;
}

static u32 pci_capability(u32 device, u32 id) {
	u32 capability = pci_read(device + 0x34) & 255;
	while ((pci_read(device + capability) & 255) != id)
		capability = (pci_read(device + capability) >> 8) & 255;
	return device + capability;
}

static void enable_msix(u32 device) {
	pci_set_bits(pci_capability(device, 0x11), 1u << 31);

	volatile u32 *entry = AT(u32, pci_read(device + 0x14) & ~15);
	entry[0] = 0xfee00000;
	entry[1] = 0;
	entry[2] = 0x31; // the vector
	entry[3] = 0;
}

static void start_virtio_disk(u32 device) {
	port = pci_read(device + 0x10) & ~3;
	pci_set_bits(device + 4, 7); // ports, memory and DMA
	OUT(u8, port + STATUS, 0);
	OUT(u8, port + STATUS, 3);
	OUT(u32, port + FEATURES, 1 << 9); // a write cache, with flushes
	enable_msix(device);

	OUT(u16, port + QUEUE_SELECT, 0);
	OUT(u16, port + QUEUE_VECTOR, 0);
	queue_size = IN(u16, port + QUEUE_SIZE);
	available = AT(u16, RING + 16 * queue_size);
	used = AT(u16, (RING + 18 * queue_size + 6 + PAGE - 1) & -PAGE);
	OUT(u32, port + QUEUE_PAGE, RING / PAGE);
	OUT(u8, port + STATUS, 7);
}

// Reads fill the area in turn, as they would fill a page cache.
static u32 buffer_of(u32 slot) {
	if (order.kind == READ)
		return AREA + next_place % (order.pages * (PAGE / SECTOR) / order.sectors) * order.sectors * SECTOR;
	return BUFFERS + slot * order.sectors * SECTOR;
}

// Without a virtio disk, the first SATA disk is driven as Windows drives it for a write-through file: its cache is
// turned on, each write is queued and has the FUA bit, and no flush follows.

enum { AHCI = (31 << 11) | (2 << 8), RECEIVED_FIS = RING + 1024, COMMAND_TABLES = RING + PAGE };
enum { HOST_CONTROL = 1, HOST_STATUS = 2, PORT_LIST = 64, PORT_FIS = 66, PORT_STATUS = 68, PORT_INTERRUPTS, PORT_COMMAND };
enum { PORT_TASK_FILE = 72, PORT_ACTIVE = 77, PORT_ISSUE };
enum { ATA_QUEUED_READ = 0x60, ATA_QUEUED_WRITE = 0x61, ATA_SET_FEATURES = 0xef, ATA_CACHE_ON = 0x02, ATA_CACHE_OFF = 0x82 };
enum { ATA_LBA = 0x40, ATA_FUA = 0x80 };

static volatile u32 *ahci;
static u32 queued_slots;

static volatile u32 *ata_command(u32 slot, u32 command, u32 feature, u32 flags) {
	volatile u32 *header = AT(u32, RING + 32 * slot), *table = AT(u32, COMMAND_TABLES + 256 * slot);
	header[0] = 5 | flags;
	header[2] = (u32)table;
	table[0] = 0x8027 | (command << 16) | (feature << 24);
	return table;
}

static void set_ata_feature(u32 feature) {
	ata_command(0, ATA_SET_FEATURES, feature, 0);
	ahci[PORT_ISSUE] = 1;
	while (ahci[PORT_ISSUE] || (ahci[PORT_TASK_FILE] & 0x80))
		continue;
}

static void start_sata_disk(void) {
	pci_set_bits(AHCI + 4, 7);
	u32 msi = pci_capability(AHCI, 5);
	pci_set_bits(msi + 4, 0xfee00000);
	pci_set_bits(msi + 12, 0x31); // the vector
	pci_set_bits(msi, 1 << 16);

	ahci = AT(u32, pci_read(AHCI + 0x24) & ~15);
	ahci[HOST_CONTROL] = (1u << 31) | 2;
	ahci[PORT_COMMAND] &= ~0x11;
	ahci[PORT_LIST] = RING;
	ahci[PORT_FIS] = RECEIVED_FIS;
	ahci[PORT_INTERRUPTS] = 8; // a queued command has ended
	ahci[PORT_COMMAND] |= 0x11;
	set_ata_feature(ATA_CACHE_ON);
}

static void submit_to_sata(u32 slot, u32 type, u64 sector) {
	u32 is_write = type == DISK_WRITE;
	volatile u32 *table = ata_command(slot, is_write ? ATA_QUEUED_WRITE : ATA_QUEUED_READ, order.sectors & 255, (1 << 16) | (is_write << 6));
	table[1] = (sector & 0xffffff) | ((is_write ? ATA_LBA | ATA_FUA : ATA_LBA) << 24);
	table[2] = (sector >> 24) | (order.sectors >> 8 << 24);
	table[3] = slot << 3;
	table[32] = buffer_of(slot);
	table[35] = order.sectors * SECTOR - 1;

	queued_slots |= 1u << slot;
	ahci[PORT_ACTIVE] = 1u << slot;
	ahci[PORT_ISSUE] = 1u << slot;
}

// The NIC, through legacy virtio. It receives only while the guest serves requests.

enum { NIC_MAC = 20, NIC_HEADER = 10, FRAME_SPACE = 64, FRAME_LENGTH = 50 };

static u32 nic, nic_port, nic_queue_size;
static u16 frames_sent;

static void start_nic(void) {
	nic_port = pci_read(nic + 0x10) & ~3;
	pci_set_bits(nic + 4, 0x407); // and no interrupts
	OUT(u8, nic_port + STATUS, 3);
	OUT(u16, nic_port + QUEUE_SELECT, 1);
	nic_queue_size = IN(u16, nic_port + QUEUE_SIZE);
	OUT(u32, nic_port + QUEUE_PAGE, NIC_RING / PAGE);
	OUT(u8, nic_port + STATUS, 7);
}

static u32 next_frame(void) {
	return FRAMES + frames_sent % nic_queue_size * FRAME_SPACE + NIC_HEADER;
}

static void send_next_frame(void) {
	u32 index = frames_sent % nic_queue_size;
	volatile u16 *ring = AT(u16, NIC_RING + 16 * nic_queue_size);
	AT(struct descriptor, NIC_RING)[index] = (struct descriptor){next_frame() - NIC_HEADER, NIC_HEADER + FRAME_LENGTH, 0, 0};
	ring[2 + index] = index;
	frames_sent++;
	ring[1] = frames_sent;
	OUT(u16, nic_port + QUEUE_NOTIFY, 1);
}

// confirm broadcasts a commit from 10.77.0.50 to UDP port 7199.
static void confirm(u32 block, u32 stamp) {
	static const u8 headers[] = {
		255, 255, 255, 255, 255, 255, 0, 0, 0, 0, 0, 0, 8, 0,
		0x45, 0, 0, 36, 0, 0, 0, 0, 64, 17, 0x70, 0x4b, 10, 77, 0, 50, 255, 255, 255, 255,
		0x1c, 0x1f, 0x1c, 0x1f, 0, 16, 0, 0,
	};
	u32 frame = next_frame();
	for (u32 i = 0; i < sizeof headers; i++)
		*AT(u8, frame + i) = i >= 6 && i < 12 ? IN(u8, nic_port + NIC_MAC + i - 6) : headers[i];
	*AT(u32, frame + sizeof headers) = block;
	*AT(u32, frame + sizeof headers + 4) = stamp;
	send_next_frame();
}

// A request occupies the slot in whose buffer it has arrived. These declarations have their counterparts in serve.go.
enum { REQUEST_TYPE = 0xb588, ASK = 0, ASK_TO_COMMIT, ASK_TO_LOG };
enum { RECEIVE_SLOTS = 32, RECEIVE_SPACE = 2048, FRAME_TYPE = 12, FRAME_WISH = 14 };

static volatile u16 *receive_available, *receive_used;
static u16 frames_received;

static volatile u8 *received_frame(u32 slot) {
	return AT(u8, RECEIVED_FRAMES + slot * RECEIVE_SPACE + NIC_HEADER);
}

static void receive_into(u32 slot) {
	AT(struct descriptor, RECEIVE_RING)[slot] = (struct descriptor){RECEIVED_FRAMES + slot * RECEIVE_SPACE, RECEIVE_SPACE, DEVICE_WRITES, 0};
	receive_available[2 + receive_available[1] % nic_queue_size] = slot;
	receive_available[1]++;
	__sync_synchronize();
	if (!(receive_used[0] & 1))
		OUT(u16, nic_port + QUEUE_NOTIFY, 0);
}

// start_receiving moves the NIC's configuration, so confirm must not follow.
static void start_receiving(void) {
	enable_msix(nic);
	receive_available = AT(u16, RECEIVE_RING + 16 * nic_queue_size);
	receive_used = AT(u16, (RECEIVE_RING + 18 * nic_queue_size + 6 + PAGE - 1) & -PAGE);
	OUT(u8, nic_port + STATUS, 3);
	OUT(u16, nic_port + QUEUE_SELECT, 0);
	OUT(u16, nic_port + QUEUE_VECTOR, 0);
	OUT(u32, nic_port + QUEUE_PAGE, RECEIVE_RING / PAGE);
	OUT(u8, nic_port + STATUS, 7);
	for (u32 slot = 0; slot < RECEIVE_SLOTS; slot++)
		receive_into(slot);
}

// answer returns a request to its sender, and frees its slot.
static void answer(u32 slot) {
	volatile u8 *request = received_frame(slot), *reply = AT(u8, next_frame());
	if (request[FRAME_WISH] != ASK_TO_LOG) {
		for (u32 i = 0; i < FRAME_LENGTH; i++)
			reply[i] = request[i < 12 ? (i + 6) % 12 : i];
		send_next_frame();
	}
	receive_into(slot);
}

// Requests, on either bus.

static void submit(u32 slot, u32 type, u64 sector) {
	volatile struct request *request = AT(struct request, REQUESTS) + slot;
	request->type = type;
	request->sector = sector;
	in_flight++;
	if (ahci) {
		submit_to_sata(slot, type, sector);
		return;
	}

	u32 first = 3 * slot;
	volatile struct descriptor *chain = AT(struct descriptor, RING) + first;
	chain[0] = (struct descriptor){(u32)request, 16, HAS_NEXT, first + (type == DISK_FLUSH ? 2 : 1)};
	chain[1] = (struct descriptor){buffer_of(slot), order.sectors * SECTOR, HAS_NEXT | (type == DISK_READ ? DEVICE_WRITES : 0), first + 2};
	chain[2] = (struct descriptor){(u32)&request->status, 1, DEVICE_WRITES, 0};

	available[2 + offered % queue_size] = first;
	offered++;
}

// start_slot gives a free slot its next request, if the order has one.
static void start_slot(u32 slot) {
	if (order.kind == WRITE) {
		u32 place = order.random ? random_below(order.places) : next_place % order.places;
		*AT(u32, buffer_of(slot)) = seed;
		submit(slot, DISK_WRITE, (u64)place * order.stride + random_below(order.parts) * order.sectors);
	} else if (order.kind == READ) {
		submit(slot, DISK_READ, (u64)random_below(order.places) * order.sectors);
	} else if (order.kind == CHURN) {
		u32 block = random_below(STAMPED_BLOCKS / order.depth) * order.depth + slot; // no two slots share a block
		submit(slot, DISK_READ, block * order.sectors);
	} else if (order.kind == CHECK && next_place < STAMPED_BLOCKS) {
		submit(slot, DISK_READ, next_place * order.sectors);
	}
	next_place++;
}

// commit stamps the next block with the time, so a commit that is repeated after a rollback differs from the first.
static void commit(void) {
	u32 stamp;
	__asm__ volatile("rdtsc" : "=a"(stamp)::"edx");
	*AT(u32, buffer_of(0)) = stamp | 1;
	submit(0, DISK_WRITE, (order.places + next_place) * order.sectors);
	next_place++;
}

static void serve_requests(void) {
	for (; frames_received != receive_used[1]; frames_received++) {
		u32 slot = receive_used[2 + 4 * (frames_received % nic_queue_size)];
		volatile u8 *frame = received_frame(slot);
		if (*AT(u16, frame + FRAME_TYPE) != REQUEST_TYPE) {
			receive_into(slot);
		} else if (frame[FRAME_WISH] == ASK) {
			answer(slot);
		} else {
			*AT(u32, buffer_of(slot)) = seed;
			submit(slot, DISK_WRITE, (u64)random_below(order.places) * order.sectors);
		}
	}
}

static void check_block(u32 slot, u32 block) {
	u32 wrong = 0;
	for (u32 at = 0; at < PAGE; at += SECTOR)
		wrong |= *AT(u32, buffer_of(slot) + at) != stamps[block];
	counters->wrong_blocks += wrong;
}

static void stamp_block(u32 slot, u32 block) {
	stamps[block] += 2 * block + 1;
	for (u32 at = 0; at < PAGE; at += SECTOR)
		*AT(u32, buffer_of(slot) + at) = stamps[block];
	submit(slot, DISK_WRITE, block * order.sectors);
}

static void complete(u32 slot) {
	volatile struct request *request = AT(struct request, REQUESTS) + slot;
	u32 block = request->sector / (PAGE / SECTOR);

	counters->disk_errors += request->status != 0;
	counters->writes += request->type == DISK_WRITE;
	counters->reads += request->type == DISK_READ;
	if (request->type == DISK_READ && !is_unchecked)
		check_block(slot, block);

	if (request->type == DISK_READ && order.kind == CHURN)
		stamp_block(slot, block);
	else if (order.kind == SERVE && request->type == DISK_WRITE)
		submit(slot, DISK_FLUSH, 0);
	else if (order.kind == SERVE)
		answer(slot);
	else if (order.kind == COMMIT)
		confirm(block, *AT(u32, buffer_of(slot)));
	else if (request->type == DISK_WRITE && !ahci && order.flush && counters->writes % order.flush == 0)
		submit(slot, DISK_FLUSH, 0);
	else
		start_slot(slot);
}

static void serve_sata_disk(void) {
	ahci[PORT_STATUS] = ~0u;
	ahci[HOST_STATUS] = 1;
	u32 ended = queued_slots & ~ahci[PORT_ACTIVE];
	queued_slots &= ~ended;
	if (ended)
		counters->disk_errors += ahci[PORT_TASK_FILE] & 1;

	for (u32 slot = 0; slot < 32; slot++) {
		if (ended & (1u << slot)) {
			in_flight--;
			complete(slot);
		}
	}
}

static void serve_disk(void) {
	if (ahci) {
		serve_sata_disk();
		return;
	}

	for (; completed != used[1]; completed++) {
		in_flight--;
		complete(used[2 + 4 * (completed % queue_size)] / 3);
	}
	if (available[1] == offered)
		return;

	available[1] = offered;
	__sync_synchronize();
	if (!(used[0] & 1))
		OUT(u16, port + QUEUE_NOTIFY, 0);
}

static void drain_disk(void) {
	serve_disk();
	while (in_flight) {
		doze();
		serve_disk();
	}
}

// Orders.

static int has_input(void) {
	return IN(u8, SERIAL_STATUS) & 1;
}

static void take_order(void) {
	order.kind = REST;
	drain_disk();

	for (u32 i = 0; i < sizeof order; i++) {
		while (!has_input())
			continue;
		((u8 *)&order)[i] = IN(u8, SERIAL_DATA);
	}

	APIC(APIC_PERIOD) = (order.rate ? 2 : 20) * MILLISECOND;
	next_place = 0;
	is_unchecked = order.kind == READ;
	for (u32 slot = 0; slot < order.depth; slot++)
		start_slot(slot);

	if (order.kind == FILL) {
		fill(AREA, order.pages);
	} else if (order.kind == CHURN && order.pages > summed_pages) {
		summed_pages = order.pages;
		expect_sum(sum_area());
	} else if (order.kind == SERVE && !receive_used) {
		start_receiving();
	} else if (order.kind == DISABLE_CACHE) {
		set_ata_feature(ATA_CACHE_OFF);
	} else if (order.kind == CHECK) {
		drain_disk();
		counters->wrong_sums += sum_area() != expected_sum();
	}
	counters->orders++;
}

static void start_interrupts(void) {
	static u64 gates[256];
	for (int i = 32; i < 256; i++)
		gates[i] = ((u64)((u32)wake >> 16) << 48) | 0x8e0000080000 | ((u32)wake & 0xffff);
	struct __attribute__((packed)) { u16 limit; void *base; } table = {sizeof gates - 1, gates};
	__asm__ volatile("lidt %0" ::"m"(table) : "memory");

	// Mask both PICs, and let the PIT run out.
	OUT(u8, 0x21, 255);
	OUT(u8, 0xa1, 255);
	OUT(u8, 0x43, 0x30);
	OUT(u8, 0x40, 1);
	OUT(u8, 0x40, 0);

	APIC(APIC_SPURIOUS) = 0x1ff;
	APIC(APIC_DIVIDER) = 11;    // by 1
	APIC(APIC_TIMER) = 0x20030; // periodic
	APIC(APIC_PERIOD) = 20 * MILLISECOND;
}

void run(void) {
	start_interrupts();
	u32 virtio_disk = pci_find(0x10011af4);
	nic = pci_find(0x10001af4);
	if (virtio_disk)
		start_virtio_disk(virtio_disk);
	else
		start_sata_disk();
	if (nic)
		start_nic();

	fill(BUFFERS, 2048);
	OUT(u8, SERIAL_FIFO, 0xc1);
	HPET(HPET_ENABLE) = 1;
	counters->writes = 0;
	counters->orders = 1;

	u32 clock = HPET(HPET_COUNTER);
	for (u32 turn = 0;; turn++) {
		// Reading devices in every turn would slow the requests.
		if ((order.kind != WRITE && order.kind != READ) || turn % 16 == 0) {
			u32 passed = (HPET(HPET_COUNTER) - clock) / TICKS_PER_MICROSECOND;
			clock += passed * TICKS_PER_MICROSECOND;
			counters->microseconds += passed;
			dirty_memory(passed);
			if (has_input())
				take_order();
		}
		if (order.kind == COMMIT && !in_flight) // at a tick of the timer
			commit();
		if (order.kind == SERVE)
			serve_requests();
		serve_disk();
		doze();
	}
}
