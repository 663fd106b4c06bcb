package network

import (
	"errors"
	"fmt"
	"net/netip"
	"os"
	"slices"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	bpflink "github.com/cilium/ebpf/link"
	"github.com/vishvananda/netlink"
)

// QEMU's user networking opens an ordinary socket for each connection of its guest, and has no option that keeps those from the
// host. So programs on QEMU's cgroup judge the addresses that it passes to the kernel.

var natHooks = []ebpf.AttachType{
	ebpf.AttachCGroupUDP4Recvmsg, ebpf.AttachCGroupUDP4Sendmsg, ebpf.AttachCGroupUDP6Sendmsg, ebpf.AttachCGroupInet6Connect, ebpf.AttachCGroupInet4Connect,
}

// alwaysLocal reach the host whatever its addresses are.
var alwaysLocal = mustPrefixes("0.0.0.0/8", "127.0.0.0/8", "::/127", "::ffff:0:0/96")

// clientsMap holds the host's UDP sockets that have sent to a forwarded port, by IPv4 address and port.
var clientsMap = &ebpf.MapSpec{Name: "vmctl_clients", Type: ebpf.LRUHash, KeySize: 8, ValueSize: 4, MaxEntries: 1024}

// WallOffHost keeps the processes of a cgroup v2 from the host's own addresses, except for DNS. Call it again when those
// addresses may have changed.
func WallOffHost(cgroupDir string) (err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("keep the guest's NAT from the host's services: %w", explainDenial(err))
		}
	}()
	cgroup, err := os.Open(cgroupDir)
	if err != nil {
		return err
	}
	defer cgroup.Close()
	local, err := localAddresses()
	if err != nil {
		return err
	}

	name := filterName + fingerprint(local)
	var current []ebpf.ProgramID
	var outdated []ebpf.AttachType
	for _, hook := range natHooks {
		attached := attachedTo(cgroup, hook)
		current = append(current, attached...)
		if !slices.ContainsFunc(attached, func(id ebpf.ProgramID) bool { return programName(id) == name }) {
			outdated = append(outdated, hook)
		}
	}
	if len(outdated) == 0 {
		return nil
	}

	wall := natWall{local: slices.Concat(alwaysLocal, singlePrefixes(local))}
	wall.drops, err = inheritMap(dropsMap, current)
	if err != nil {
		return err
	}
	defer wall.drops.Close()
	wall.clients, err = inheritMap(clientsMap, current)
	if err != nil {
		return err
	}
	defer wall.clients.Close()

	for _, hook := range outdated {
		err = errors.Join(err, wall.attach(cgroup, hook, name))
	}
	return err
}

// CheckNATFilterSupport returns why WallOffHost would fail for a child of a cgroup v2, or nil.
func CheckNATFilterSupport(cgroupDir string) error {
	cgroup, err := os.Open(cgroupDir)
	if err != nil {
		return err
	}
	defer cgroup.Close()

	_, err = bpflink.QueryPrograms(bpflink.QueryOptions{Target: int(cgroup.Fd()), Attach: ebpf.AttachCGroupInet4Connect})
	if err != nil {
		return fmt.Errorf("list the BPF programs of a control group: %w", explainDenial(err))
	}

	drops, err := ebpf.NewMap(dropsMap)
	if err != nil {
		return explainDenial(err)
	}
	defer drops.Close()
	clients, err := ebpf.NewMap(clientsMap)
	if err != nil {
		return explainDenial(err)
	}
	defer clients.Close()

	for _, hook := range natHooks {
		loaded, err := natWall{local: alwaysLocal, drops: drops, clients: clients}.load(hook, filterName)
		if err != nil {
			return explainDenial(err)
		}
		_ = loaded.Close()
	}
	return nil
}

// OpenHost undoes WallOffHost.
func OpenHost(cgroupDir string) error {
	cgroup, err := os.Open(cgroupDir)
	if err != nil {
		return fmt.Errorf("let the guest's NAT reach the host's services: %w", err)
	}
	defer cgroup.Close()

	for _, hook := range natHooks {
		for _, id := range attachedTo(cgroup, hook) {
			err = errors.Join(err, detach(cgroup, hook, id))
		}
	}
	if err != nil {
		return fmt.Errorf("let the guest's NAT reach the host's services: %w", err)
	}
	return nil
}

// NATDrops returns what WallOffHost has refused, or nil if the cgroup has no wall.
func NATDrops(cgroupDir string) Drops {
	cgroup, err := os.Open(cgroupDir)
	if err != nil {
		return nil
	}
	defer cgroup.Close()
	return readDrops(attachedTo(cgroup, ebpf.AttachCGroupInet4Connect))
}

func localAddresses() (addresses []netip.Addr, _ error) {
	list, err := retryDump(func() ([]netlink.Addr, error) { return netlink.AddrList(nil, netlink.FAMILY_ALL) })
	for _, entry := range list {
		if address, ok := netip.AddrFromSlice(entry.IP); ok {
			addresses = append(addresses, address.Unmap())
		}
	}
	slices.SortFunc(addresses, netip.Addr.Compare)
	return slices.Compact(addresses), err
}

// attachedTo returns nothing on an error, which the attempt to attach a program then reports.
func attachedTo(cgroup *os.File, hook ebpf.AttachType) (ids []ebpf.ProgramID) {
	result, err := bpflink.QueryPrograms(bpflink.QueryOptions{Target: int(cgroup.Fd()), Attach: hook})
	if err != nil {
		return nil
	}
	for _, attached := range result.Programs {
		ids = append(ids, attached.ID)
	}
	return ids
}

func programName(id ebpf.ProgramID) string {
	info, err := programInfo(id)
	if err != nil {
		return ""
	}
	return info.Name
}

func detach(cgroup *os.File, hook ebpf.AttachType, id ebpf.ProgramID) error {
	attached, err := ebpf.NewProgramFromID(id)
	if err != nil {
		return err
	}
	defer attached.Close()
	return bpflink.RawDetachProgram(bpflink.RawDetachProgramOptions{Target: int(cgroup.Fd()), Program: attached, Attach: hook})
}

type natWall struct {
	local          []netip.Prefix
	drops, clients *ebpf.Map
}

func (w natWall) load(hook ebpf.AttachType, name string) (*ebpf.Program, error) {
	return ebpf.NewProgram(&ebpf.ProgramSpec{Name: name, Type: ebpf.CGroupSockAddr, AttachType: hook, Instructions: w.compile(hook)})
}

// attach replaces the hook's program in one step.
func (w natWall) attach(cgroup *os.File, hook ebpf.AttachType, name string) error {
	loaded, err := w.load(hook, name)
	if err != nil {
		return err
	}
	defer loaded.Close()
	return bpflink.RawAttachProgram(bpflink.RawAttachProgramOptions{Target: int(cgroup.Fd()), Program: loaded, Attach: hook})
}

func (w natWall) compile(hook ebpf.AttachType) asm.Instructions {
	const (
		atUserIP4, atUserIP6, atUserPort = 4, 8, 24 // offsets in struct bpf_sock_addr
		permit, refuse                   = 1, 0
		dnsPort                          = 53

		address, thread = -16, -32 // on the stack
		isLocal         = "local"
		cephThread      = "msgr-worker-"
	)
	port := field{address + 4, asm.Word} // completes a key of clientsMap

	at, bits := int16(atUserIP4), 32
	if hook == ebpf.AttachCGroupInet6Connect || hook == ebpf.AttachCGroupUDP6Sendmsg {
		at, bits = atUserIP6, 128
	}
	p := newProgram()
	for i := int16(0); i < int16(bits/8); i += 4 {
		p.add(asm.LoadMem(asm.R0, asm.R6, at+i, asm.Word))
		p.store(field{address + i, asm.Word}, asm.R0)
	}
	if hook != ebpf.AttachCGroupUDP4Recvmsg {
		// These would loop back to the host's listeners. Most guests send them unasked, so they are not counted.
		p.jumpIfWithin(address, bits, slices.Concat(multicast, broadcast), discard)
	}
	p.jumpIfWithin(address, bits, w.local, isLocal)
	p.jump(accept)

	p.label(isLocal)
	p.add(asm.LoadMem(asm.R0, asm.R6, atUserPort, asm.Word), asm.JEq.Imm(asm.R0, int32(htons(dnsPort)), accept))
	p.store(port, asm.R0)
	switch hook {
	case ebpf.AttachCGroupUDP4Recvmsg:
		p.update(w.clients, address, port.at)
	case ebpf.AttachCGroupUDP4Sendmsg:
		p.lookUp(w.clients, address, DropHost.label())
	case ebpf.AttachCGroupUDP6Sendmsg:
		p.jump(DropHost.label())
	default: // the threads of librados may reach a Ceph daemon on this host
		p.pointAt(asm.R1, thread)
		p.add(asm.Mov.Imm(asm.R2, 16), asm.FnGetCurrentComm.Call())
		p.wantBits(thread, []byte(cephThread), 8*len(cephThread), DropHost.label())
	}

	p.label(accept)
	p.add(constantProgram(permit)...)
	p.label(discard)
	p.add(constantProgram(refuse)...)
	p.addDrops(w.drops, refuse)
	return p.code
}
