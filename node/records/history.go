package records

import (
	"cmp"
	"maps"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/vmihailenco/msgpack/v5"
)

// History makes a setting a multi-value register with a version vector. It tells a change that has replaced another
// from one that was made without knowledge of it, whatever the hosts' clocks say.
type History struct {
	// Seen holds, by writer, the stamp of its last change that the setting reflects. The empty writer stands for the changes
	// that were stored without a history, which replace all that have a lower stamp.
	Seen map[string]int64 `msgpack:"seen"`
	// Heads are the changes that no other has replaced. The first is in force.
	Heads []Change `msgpack:"heads"`
}

// Author is who changes a setting. Writer is random, so that a host that takes over a node's name does not continue its changes.
type Author struct {
	Node   string `msgpack:"node"`
	Writer string `msgpack:"writer"`
}

// Change is one change of a setting.
type Change struct {
	Author Author `msgpack:"author"`
	Stamp  int64  `msgpack:"stamp"`            // higher than that of every change that it has replaced
	Yields bool   `msgpack:"yields,omitempty"` // the other heads take precedence
	Value  []byte `msgpack:"value,omitempty"`  // not stored in a sole head, whose value is the setting's
}

func (c Change) is(other Change) bool {
	return c.Author.Writer == other.Author.Writer && c.Stamp == other.Stamp
}

func (h *History) hasSeen(c Change) bool { return max(h.Seen[c.Author.Writer], h.Seen[""]) >= c.Stamp }

// stampAfter returns now, unless a clock is or was wrong. The digest of a sync tells changes apart by their stamps, so
// the step is random.
func stampAfter(last, now time.Time) time.Time {
	if now.After(last) {
		return now.Round(0)
	}
	return last.Add(1 + rand.N(time.Millisecond))
}

// history returns a copy of the history, in which each head has its value.
func (s Setting) history() *History {
	switch {
	case s.History != nil && len(s.History.Heads) > 0:
		h := &History{Seen: map[string]int64{}, Heads: slices.Clone(s.History.Heads)}
		maps.Copy(h.Seen, s.History.Seen)
		h.Heads[0].Value = s.Value
		return h
	case s.Changed.IsZero():
		return &History{Seen: map[string]int64{}, Heads: []Change{{Value: s.Value}}}
	}
	return &History{Seen: map[string]int64{"": s.Changed.UnixNano()}, Heads: []Change{{Stamp: s.Changed.UnixNano(), Value: s.Value}}}
}

func (h *History) setting(changed time.Time) Setting {
	s := Setting{Changed: changed, Value: h.Heads[0].Value, History: h}
	if len(h.Heads) == 1 {
		h.Heads[0].Value = nil
	}
	return s
}

// Next returns the setting after a change that replaces all its heads. An empty value removes it.
func (s Setting) Next(by Author, value []byte, now time.Time) Setting {
	h, changed := s.history(), stampAfter(s.Changed, now)
	h.Seen[by.Writer], h.Heads = changed.UnixNano(), []Change{{Author: by, Stamp: changed.UnixNano(), Value: value}}
	return h.setting(changed)
}

// Contested returns the setting with a further head, for a value that comes without a common history. The value in force stays.
func (s Setting) Contested(by Author, value []byte, now time.Time) Setting {
	h, changed := s.history(), stampAfter(s.Changed, now)
	h.Seen[by.Writer], h.Heads = changed.UnixNano(), append(h.Heads, Change{Author: by, Stamp: changed.UnixNano(), Yields: true, Value: value})
	return h.setting(changed)
}

// Reflects reports whether s has, or has replaced, every change of other.
func (s Setting) Reflects(other Setting) bool {
	seen := s.history().Seen
	return !slices.ContainsFunc(other.history().Heads, func(c Change) bool { return seen[c.Author.Writer] < c.Stamp || c.Stamp == 0 }) &&
		(other.History != nil || seen[""] == other.Changed.UnixNano())
}

// Merge combines two copies of the setting with the given key, and reports whether the result differs from s. The order in
// which copies are merged does not affect the resulting heads.
func (s Setting) Merge(key string, other Setting) (_ Setting, isChanged bool) {
	var heads []Change
	ours, theirs := s.history(), other.history()
	if s.History != nil && other.History != nil {
		heads = slices.DeleteFunc(slices.Clone(ours.Heads), func(c Change) bool { return theirs.hasSeen(c) && !slices.ContainsFunc(theirs.Heads, c.is) })
		heads = append(heads, slices.DeleteFunc(slices.Clone(theirs.Heads), ours.hasSeen)...)
	}
	if len(heads) == 0 { // a copy was stored without a history
		if other.NewerThan(s) {
			return other, true
		}
		return s, false
	}
	slices.SortFunc(heads, precedence(key))
	merged := &History{Seen: maps.Clone(ours.Seen), Heads: heads}
	for writer, stamp := range theirs.Seen {
		merged.Seen[writer] = max(merged.Seen[writer], stamp)
	}
	changed := max(stampFor(heads, ours.Heads, s.Changed), stampFor(heads, theirs.Heads, other.Changed))
	if changed == s.Changed.UnixNano() && maps.Equal(merged.Seen, ours.Seen) {
		return s, false
	}
	return merged.setting(time.Unix(0, changed)), true
}

// stampFor returns the lowest stamp at which heads are newer than a copy that has other heads.
func stampFor(heads, copyHeads []Change, copyChanged time.Time) int64 {
	if slices.EqualFunc(heads, copyHeads, Change.is) {
		return copyChanged.UnixNano()
	}
	return copyChanged.UnixNano() + 1
}

// precedence orders concurrent changes so that the safer one is in force: revoked access stays revoked, and
// anything else stays rather than goes.
func precedence(key string) func(a, b Change) int {
	grantsAccess := strings.HasPrefix(key, KindAccount+"/") || strings.HasPrefix(key, KindSSO+"/")
	rank := func(c Change) int {
		switch {
		case c.Yields:
			return 2
		case (len(c.Value) == 0) != grantsAccess:
			return 1
		}
		return 0
	}
	return func(a, b Change) int {
		return cmp.Or(cmp.Compare(rank(a), rank(b)), cmp.Compare(a.Author.Node, b.Author.Node), cmp.Compare(a.Author.Writer, b.Author.Writer),
			cmp.Compare(a.Stamp, b.Stamp))
	}
}

// Conflict returns the concurrent changes, with the one in force first. It returns nil unless their values differ.
func (s Setting) Conflict() []Change {
	if s.History == nil || len(s.History.Heads) < 2 {
		return nil
	}
	heads := s.history().Heads
	if !slices.ContainsFunc(heads[1:], func(c Change) bool { return !SameValue(c.Value, s.Value) }) {
		return nil
	}
	return heads
}

// SameValue reports whether two encoded values mean the same. Their bytes can differ in the order of a map, and in
// when a backup plan was set.
func SameValue(a, b []byte) bool {
	decode := func(data []byte) (value any) {
		if msgpack.Unmarshal(data, &value) != nil {
			return string(data)
		}
		entry, _ := value.(map[string]any)
		if plan, ok := entry["plan"].(map[string]any); ok {
			delete(plan, "since")
		}
		return value
	}
	return reflect.DeepEqual(decode(a), decode(b))
}
