package network

import (
	"errors"
	"fmt"
	"net/netip"
	"sync"
	"time"

	"github.com/cilium/ebpf"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// A filter passes only the replies of connections that it knows, so its tables move with the guest, in the list of a ConnTracker.

// connectionTables are the maps of filter_tcp.go. The garbage collector closes them.
type connectionTables struct{ open, transient, changes *ebpf.Map }

// heldTables has a *connectionTables for each tap name, which is nil for a tap without a filter. Holding them keeps the
// connections alive when another program removes the filter.
var heldTables sync.Map

// tablesOf returns nil if the tap has no filter.
func tablesOf(tap string) *connectionTables {
	held, isHeld := heldTables.Load(tap)
	if !isHeld {
		held, _ = heldTables.LoadOrStore(tap, findConnectionTables(tap))
	}
	return held.(*connectionTables)
}

func findConnectionTables(tap string) *connectionTables {
	link, err := netlink.LinkByName(tap)
	if err != nil {
		return nil
	}
	ingress, _ := listHook(link, netlink.HANDLE_MIN_INGRESS)
	return tablesUsedBy(programIDs(ingress[rulesHandle]))
}

func tablesUsedBy(programs []ebpf.ProgramID) *connectionTables {
	for _, id := range programs {
		found := connectionTables{findMap(openMap, id), findMap(transientMap, id), findMap(changesMap, id)}
		if found.open != nil && found.transient != nil && found.changes != nil {
			return &found
		}
	}
	return nil
}

// inheritConnectionTables returns the tables for a tap's next programs.
func inheritConnectionTables(tap string, predecessors []ebpf.ProgramID) (*connectionTables, error) {
	held, _ := heldTables.Load(tap)
	tables, _ := held.(*connectionTables)
	if tables == nil {
		tables = tablesUsedBy(predecessors)
	}

	if tables == nil {
		open, openErr := ebpf.NewMap(openMap)
		transient, transientErr := ebpf.NewMap(transientMap)
		changes, changesErr := ebpf.NewMap(changesMap)
		err := errors.Join(openErr, transientErr, changesErr)
		if err != nil {
			return nil, err
		}
		tables = &connectionTables{open, transient, changes}
	}

	heldTables.Store(tap, tables)
	return tables, nil
}

// connectionKey has the layout of a flowKey.
type connectionKey struct {
	Guest, Peer           [addressSize]byte
	GuestPort, PeerPort   uint16
	Protocol, Family      uint8
	Kind, TrailingPadding uint8
}

func keyOfConnection(f flow) connectionKey {
	key := connectionKey{GuestPort: f.guest.Port(), PeerPort: f.client.Port(), Protocol: protoTCP, Family: 6}
	if f.guest.Addr().Is4() {
		key.Family = 4
	}
	copy(key.Guest[:], f.guest.Addr().AsSlice())
	copy(key.Peer[:], f.client.Addr().AsSlice())
	return key
}

func (k connectionKey) flow() flow {
	end := func(address [addressSize]byte, port uint16) netip.AddrPort {
		if k.Family == 4 {
			return netip.AddrPortFrom(netip.AddrFrom4([4]byte(address[:4])), port)
		}
		return netip.AddrPortFrom(netip.AddrFrom16(address), port)
	}
	return flow{guest: end(k.Guest, k.GuestPort), client: end(k.Peer, k.PeerPort)}
}

// openers has the direction of the SYN of each connection.
type openers map[connectionKey]direction

// transientLifetime is how long a connection that is opening or has ended moves with the guest.
const transientLifetime = 10 * time.Second

// monotonicTime is the clock of the filters.
func monotonicTime() time.Duration {
	var now unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_MONOTONIC, &now) // every kernel has it
	return time.Duration(now.Nano())
}

// readOpeners returns the connections of a table that have changed since the given time.
func readOpeners(table *ebpf.Map, since time.Duration) (openers, error) {
	const batchSize = 512
	keys, states := make([]connectionKey, batchSize), make([]uint64, batchSize)
	found := openers{}
	var cursor ebpf.MapBatchCursor
	for {
		count, err := table.BatchLookup(&cursor, keys, states, nil)
		for i, state := range states[:count] {
			if state&strayBit == 0 && time.Duration(state) >= since {
				found[keys[i]] = direction(state & openerBit)
			}
		}

		if errors.Is(err, ebpf.ErrKeyNotExist) {
			return found, nil
		}
		if err != nil {
			return nil, err
		}
	}
}

func writeOpeners(table *ebpf.Map, connections []connInfo) error {
	if len(connections) == 0 {
		return nil
	}

	now := uint64(monotonicTime()) &^ stateBits
	keys, states := make([]connectionKey, len(connections)), make([]uint64, len(connections))
	for i, k := range connections {
		keys[i], states[i] = keyOfConnection(k.flow), now
		if k.openedByGuest {
			states[i] |= uint64(outbound)
		}
	}
	_, err := table.BatchUpdate(keys, states, nil)
	return err
}

// AdoptConnections gives the filters of a guest's taps, by NIC index, the connections in a list from the guest's former host.
// Call it before the guest continues.
func AdoptConnections(taps []string, list []byte) error {
	listed, err := decodeConns(list)
	for nic, tap := range taps {
		open, transient := listed[entryOpenInFilter+nic], listed[entryTransientInFilter+nic]
		if len(open)+len(transient) == 0 {
			continue
		}

		tables := tablesOf(tap)
		if tables != nil {
			err = errors.Join(err, writeOpeners(tables.open, open), writeOpeners(tables.transient, transient))
		}
	}
	if err != nil {
		return fmt.Errorf("give the guest's TCP connections to its firewall: %w", err)
	}
	return nil
}

// filterCopy is what a ConnTracker has last read from the tables of one tap.
type filterCopy struct {
	tables          *connectionTables
	changes         uint64
	open, transient openers
}

// refreshed returns the present content of the tap's tables, and whether it has read them.
func (c filterCopy) refreshed(tap string) (_ filterCopy, isNew bool, _ error) {
	next := filterCopy{tables: tablesOf(tap)}
	if next.tables == nil {
		return c, false, nil
	}

	err := next.tables.changes.Lookup(uint32(0), &next.changes)
	if err != nil || (next.tables == c.tables && next.changes == c.changes) {
		return c, false, err
	}

	// A connection that ends meanwhile is in transient before it leaves open.
	next.open, err = readOpeners(next.tables.open, 0)
	if err == nil {
		next.transient, err = readOpeners(next.tables.transient, monotonicTime()-transientLifetime)
	}
	return next, err == nil, err
}

func (o openers) info(key connectionKey) connInfo {
	return connInfo{flow: key.flow(), openedByGuest: o[key] == outbound}
}
