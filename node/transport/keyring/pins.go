package keyring

import (
	"cmp"
	"maps"
	"slices"
)

// Pin names the key of a node's present host.
type Pin struct {
	// Installation tells apart the hosts that have had the name. Those with a lower one than Barred are shut out.
	Installation uint64 `msgpack:"installation,omitempty"`
	Barred       uint64 `msgpack:"barred,omitempty"`
	Rotation     uint64 `msgpack:"rotation,omitempty"` // the one that has made Key
	Version      uint64 `msgpack:"version,omitempty"`  // counts the changes of the remaining fields
	// Key is PKIX-encoded. It is empty for a member that was never seen, for which the CA's signature suffices.
	Key string `msgpack:"key,omitempty"`
	// Legacy marks, in stored pins, a host that checked only the CA. Its own next pin replaces that.
	Legacy bool `msgpack:"legacy,omitempty"`
	// IsInUse is set once the host itself has shown Key. A join that was interrupted leaves a key that no host has.
	IsInUse bool `msgpack:"in_use,omitempty"`
	// Confirmed is the Keyring.Digest that the host has stored.
	Confirmed string `msgpack:"confirmed,omitempty"`
}

// IsRevoked reports whether the name's last host is shut out.
func (p Pin) IsRevoked() bool { return p.Barred > p.Installation }

// NeedsCA reports whether the host may depend on the CA alone.
func (p Pin) NeedsCA() bool { return !p.IsRevoked() && (p.Legacy || p.Key == "") }

func (p Pin) merge(other Pin) Pin {
	barred := max(p.Barred, other.Barred)
	order := cmp.Or(cmp.Compare(p.Installation, other.Installation), compareFlags(p.IsInUse, other.IsInUse),
		cmp.Compare(p.Rotation, other.Rotation), cmp.Compare(p.Version, other.Version),
		cmp.Compare(p.Key, other.Key), cmp.Compare(p.Confirmed, other.Confirmed), compareFlags(p.Legacy, other.Legacy))
	if order < 0 {
		p = other
	}
	p.Barred = barred
	return p
}

func compareFlags(a, b bool) int {
	switch {
	case a == b:
		return 0
	case a:
		return 1
	}
	return -1
}

// IsSameKey reports whether two pins accept the same certificates.
func (p Pin) IsSameKey(other Pin) bool {
	return p.Installation == other.Installation && p.Key == other.Key
}

// Pins holds the pins by node name. It is all that a witness or an etcd member knows of a Keyring.
type Pins map[string]Pin

// Merge returns the newer pin of each name.
func (p Pins) Merge(other Pins) Pins {
	merged := Pins{}
	maps.Copy(merged, p)
	for name, pin := range other {
		merged[name] = merged[name].merge(pin)
	}
	return merged
}

// With makes pin the next version of a name's pin, unless that says the same, or has a later host or key.
func (p Pins) With(name string, pin Pin) Pins {
	known := p[name]
	if pin.Barred, pin.Version = known.Barred, known.Version; pin != known {
		pin.Version++
	}
	return p.Merge(Pins{name: pin})
}

// Barring shuts out the hosts of a name up to the given installation.
func (p Pins) Barring(name string, installation uint64) Pins {
	return p.Merge(Pins{name: {Barred: installation + 1}})
}

// Names returns the sorted names whose pins match.
func (p Pins) Names(matches func(Pin) bool) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(p)), func(name string) bool { return !matches(p[name]) })
}

// Live returns the pins that are not revoked.
func (p Pins) Live() Pins {
	live := maps.Clone(p)
	maps.DeleteFunc(live, func(_ string, pin Pin) bool { return pin.IsRevoked() })
	return live
}

// Bars returns Pin.Barred for each name that has one.
func (p Pins) Bars() map[string]uint64 {
	bars := map[string]uint64{}
	for name, pin := range p {
		if pin.Barred > 0 {
			bars[name] = pin.Barred
		}
	}
	return bars
}

// BarsMoreThan reports whether p shuts out a host that earlier did not.
func (p Pins) BarsMoreThan(earlier Pins) bool { return p.barsMore(earlier.Bars()) }

func (p Pins) barsMore(bars map[string]uint64) bool {
	for name, pin := range p {
		if pin.Barred > bars[name] {
			return true
		}
	}
	return false
}

// IsComplete reports whether every member is pinned and pins the others. Until then, a member may admit hosts that no pin names.
func (p Pins) IsComplete() bool { return len(p) > 0 && len(p.Names(Pin.NeedsCA)) == 0 }

// AdmitsKey reports whether etcd accepts a certificate of the cluster's CA with the given key.
func (p Pins) AdmitsKey(key string) bool {
	for _, pin := range p.Live() {
		if pin.Key == key {
			return true
		}
	}
	return !p.IsComplete() && len(p.Names(func(pin Pin) bool { return pin.Key == key })) == 0
}

// Accept returns a witness's pins once a member has sent its own. Incomplete pins count for nothing but their bars, because a
// member that is not pinned may have replaced a host since.
func (p Pins) Accept(sent Pins) Pins {
	if p.IsComplete() {
		return p.Merge(sent)
	}
	for name, barred := range p.Bars() {
		sent = sent.Barring(name, barred-1)
	}
	return sent
}

// AdmitSameKeys reports whether two lists accept the same certificates.
func AdmitSameKeys(a, b Pins) bool { return maps.EqualFunc(a.Live(), b.Live(), Pin.IsSameKey) }
