package model

import (
	"crypto/sha256"
	"fmt"
	"runtime"
	"strings"
	"sync"

	"vmctl/ha"
)

// SearchBounds limits a search.
type SearchBounds struct {
	Depth      int // maximum transitions from the initial state
	Faults     int // maximum faults and operator actions on one path
	Guests     int // 1 or 2; 0 means 1
	Variant    UnsafeProtocolVariant
	Mode       ha.TiebreakerMode // "" means ModeWitness
	FaultKinds []TransitionKind  // fault kinds to inject; nil means all
	// FastFailover gives the guests a gate, and the nodes a prober that may report silence at any time.
	FastFailover bool
}

// SearchResult is what a search found.
type SearchResult struct {
	States, Transitions, Depth int
	MaxWidth                   int      // most states at any one depth
	Violation                  string   // "" if none was found
	Trace                      []string // a shortest path to the violation
}

// pathNode links a visited state to its predecessor.
type pathNode struct {
	parent int32
	choice Transition
}

type successor struct {
	world  *world
	choice Transition
	key    [16]byte
}

// SearchForViolation visits every state within the bounds, breadth first, and stops at the first
// violation. The result does not depend on the number of CPUs.
func SearchForViolation(bounds SearchBounds) SearchResult {
	w := initialState(bounds)
	seen := map[[16]byte]struct{}{digest(w.key(nil)): {}}
	path := []pathNode{{parent: -1}}
	level, index := []*world{w}, []int32{0}
	r := SearchResult{States: 1}
	if w.violation != "" {
		r.Violation = w.violation
		return r
	}
	for depth := 1; depth <= bounds.Depth && len(level) > 0; depth++ {
		r.Depth = depth
		var nextLevel []*world
		var nextIndex []int32
		last := depth == bounds.Depth
		for at := 0; at < len(level); at += batchSize {
			batch := level[at:min(at+batchSize, len(level))]
			for i, list := range expand(batch, bounds) {
				for _, n := range list {
					r.Transitions++
					if _, old := seen[n.key]; old {
						continue
					}
					seen[n.key] = struct{}{}
					path = append(path, pathNode{parent: index[at+i], choice: n.choice})
					if n.world.violation != "" {
						r.Violation = n.world.violation
						r.States = len(path)
						r.Trace = trace(bounds, path)
						return r
					}
					if !last {
						nextLevel = append(nextLevel, n.world)
						nextIndex = append(nextIndex, int32(len(path)-1))
					}
				}
			}
			clear(batch) // free the expanded states
		}
		level, index = nextLevel, nextIndex
		r.MaxWidth = max(r.MaxWidth, len(level))
	}
	r.States = len(path)
	return r
}

const batchSize = 1024

// expand returns the successors of each of the states, in order.
func expand(states []*world, b SearchBounds) [][]successor {
	out := make([][]successor, len(states))
	var wait sync.WaitGroup
	workers := runtime.GOMAXPROCS(0)
	for k := range workers {
		wait.Go(func() {
			var buf []byte
			for i := k; i < len(states); i += workers {
				w := states[i]
				for _, c := range w.choices(b) {
					n := w.copy()
					n.apply(c)
					buf = n.key(buf[:0])
					out[i] = append(out[i], successor{n, c, digest(buf)})
				}
			}
		})
	}
	wait.Wait()
	return out
}

func digest(key []byte) (k [16]byte) {
	sum := sha256.Sum256(key)
	copy(k[:], sum[:])
	return k
}

// trace replays the path to the last state and returns a line for each transition.
func trace(b SearchBounds, path []pathNode) []string {
	var choices []Transition
	for at := int32(len(path) - 1); path[at].parent >= 0; at = path[at].parent {
		choices = append(choices, path[at].choice)
	}
	w := initialState(b)
	text := []string{w.summary("initial state")}
	for i := len(choices) - 1; i >= 0; i-- {
		what := w.describe(choices[i])
		w.apply(choices[i])
		text = append(text, w.summary(what))
	}
	return append(text, "VIOLATION: "+w.violation)
}

// summary returns one line of a trace: the transition, and where each guest runs afterwards.
func (w *world) summary(what string) string {
	var parts []string
	for i := range nodes {
		for g := range w.guestCount {
			m := w.host[i].machine[g]
			state := "-"
			switch {
			case w.executes(i, g) && m.deadline == ha.Forever:
				state = fmt.Sprintf("runs at epoch %d without a lease", m.epoch)
			case w.executes(i, g):
				state = fmt.Sprintf("runs at epoch %d, lease %.1f s", m.epoch, float64(m.deadline-w.host[i].now)/1e9)
			case m.alive:
				state = fmt.Sprintf("frozen at epoch %d", m.epoch)
			}
			if m.gated {
				state += ", gated"
			}
			parts = append(parts, fmt.Sprintf("%s %s: %s", ids[i], guests[g], state))
		}
	}
	return fmt.Sprintf("%-48s | %s", what, strings.Join(parts, " | "))
}
