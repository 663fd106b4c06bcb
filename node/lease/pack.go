package lease

import (
	"encoding/binary"
	"slices"
	"time"

	"vmctl/ha"
)

// maxPacked is the largest heartbeat, in bytes, that pack serializes into one string. The limit
// bounds wasted memory: unpack returns substrings, so one retained guest record keeps the whole
// string alive.
const maxPacked = 1 << 10

// wellKnownNames lists the common strings that pack encodes as a small number instead of in full.
// Number 1 stands for the sender's name, and this list starts at 2.
var wellKnownNames = [...]string{
	"", string(ha.LevelNone), string(ha.LevelRestart), string(ha.LevelResume), string(ha.LevelFT),
	string(ha.ModeWitness), string(ha.ModeFence), string(ha.ModePreferredNode), string(ha.FencingTiebreakerID),
}

// pack serializes a heartbeat for storage in memory, at about a fifth of its decoded size including
// strings. This matters on a witness with many connections. pack returns "" if the result would
// exceed maxPacked.
func pack(m *ha.Heartbeat) string {
	p := packer{from: string(m.From)}
	p.numbers(m.Boot, m.Seq, m.To, m.Cluster.Gen, uint64(m.Cluster.FenceDelay), uint64(m.Cluster.Lease))
	c := &m.Cluster
	for _, id := range []ha.NodeID{c.By, c.Nodes[0], c.Nodes[1], c.Witness, c.Bias} {
		p.name(string(id))
	}
	p.name(string(c.Mode))
	for _, list := range [][]ha.GuestRecord{m.Renewals, m.Handovers} {
		if list == nil {
			p.numbers(0)
			continue
		}
		p.numbers(uint64(len(list)) + 1)
		for i := range list {
			if len(p.out) > maxPacked {
				return ""
			}
			p.record(&list[i])
		}
	}
	if len(p.out) > maxPacked {
		return ""
	}
	return string(p.out)
}

type packer struct {
	from  string
	out   []byte
	names []string
}

func (p *packer) numbers(list ...uint64) {
	for _, n := range list {
		p.out = binary.AppendUvarint(p.out, n)
	}
}

// name writes s, or a reference to it if s is well known or was written before.
func (p *packer) name(s string) {
	if s == p.from {
		p.numbers(1)
		return
	}
	if i := slices.Index(wellKnownNames[:], s); i >= 0 {
		p.numbers(2 + uint64(i))
		return
	}
	if i := slices.Index(p.names, s); i >= 0 {
		p.numbers(2 + uint64(len(wellKnownNames)+i))
		return
	}
	p.numbers(0, uint64(len(s)))
	p.out = append(p.out, s...)
	p.names = append(p.names, s)
}

func (p *packer) record(r *ha.GuestRecord) {
	for _, s := range []string{string(r.Guest), string(r.Owner), string(r.Standby), string(r.Arbiter), string(r.Level), string(r.Bound)} {
		p.name(s)
	}
	flags := uint64(0)
	for i, set := range []bool{r.Run, r.Outdated, r.Gone, r.Taking, r.Handed, r.Alone, r.Gated, r.PromisedEarly} {
		if set {
			flags |= 1 << i
		}
	}
	p.numbers(r.Epoch, r.Rev, r.Promised, uint64(r.Lease), flags)
}

// unpack reverses pack for a heartbeat sent by from. The strings in the result are substrings of
// packed.
func unpack(from ha.NodeID, packed string) (m ha.Heartbeat) {
	u := unpacker{from: string(from), rest: packed}
	m.From = from
	m.Boot, m.Seq, m.To = u.number(), u.number(), u.number()
	c := &m.Cluster
	c.Gen, c.FenceDelay, c.Lease = u.number(), time.Duration(u.number()), time.Duration(u.number())
	for _, id := range []*ha.NodeID{&c.By, &c.Nodes[0], &c.Nodes[1], &c.Witness, &c.Bias} {
		*id = ha.NodeID(u.name())
	}
	c.Mode = ha.TiebreakerMode(u.name())
	for _, list := range []*[]ha.GuestRecord{&m.Renewals, &m.Handovers} {
		n := u.number()
		if n == 0 {
			continue
		}
		*list = make([]ha.GuestRecord, n-1)
		for i := range *list {
			u.record(&(*list)[i])
		}
	}
	return m
}

type unpacker struct {
	from  string
	rest  string
	names [16]string // the first names, stored inline to avoid allocation
	more  []string
	n     int
}

func (u *unpacker) number() (n uint64) {
	for shift := 0; ; shift += 7 {
		b := u.rest[0]
		u.rest = u.rest[1:]
		n |= uint64(b&0x7f) << shift
		if b < 0x80 {
			return n
		}
	}
}

func (u *unpacker) name() string {
	switch n := u.number(); {
	case n == 1:
		return u.from
	case n >= 2 && n < 2+uint64(len(wellKnownNames)):
		return wellKnownNames[n-2]
	case n > 0:
		if n -= 2 + uint64(len(wellKnownNames)); n < uint64(len(u.names)) {
			return u.names[n]
		}
		return u.more[n-uint64(len(u.names))]
	}
	size := u.number()
	s := u.rest[:size]
	u.rest = u.rest[size:]
	if u.n < len(u.names) {
		u.names[u.n] = s
	} else {
		u.more = append(u.more, s)
	}
	u.n++
	return s
}

func (u *unpacker) record(r *ha.GuestRecord) {
	r.Guest, r.Owner, r.Standby, r.Arbiter = ha.GuestID(u.name()), ha.NodeID(u.name()), ha.NodeID(u.name()), ha.NodeID(u.name())
	r.Level, r.Bound = ha.ProtectionLevel(u.name()), ha.NodeID(u.name())
	r.Epoch, r.Rev, r.Promised, r.Lease = u.number(), u.number(), u.number(), time.Duration(u.number())
	flags := u.number()
	for i, set := range []*bool{&r.Run, &r.Outdated, &r.Gone, &r.Taking, &r.Handed, &r.Alone, &r.Gated, &r.PromisedEarly} {
		*set = flags&(1<<i) != 0
	}
}
