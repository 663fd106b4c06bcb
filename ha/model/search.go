package model

import (
	"crypto/sha256"
	"runtime"
	"sync"

	"vmctl/ha"
)

// Bounds limits a search.
type Bounds struct {
	Depth   int // maximum transitions from the initial state
	Faults  int // maximum faults and operator actions on one path
	Guests  int // 1 or 2; 0 means 1
	Variant Variant
	Mode    ha.Mode // "" means ModeWitness
	Only    []Kind  // fault kinds to inject; nil means all
}

// Result is what a search found.
type Result struct {
	States, Transitions, Depth int
	Widest                     int      // most states at any one depth
	Violation                  string   // "" if none was found
	Trace                      []string // a shortest path to the violation
}

// pathNode links a visited state to its predecessor.
type node struct {
	parent int32
	choice Choice
}

type next struct {
	world  *world
	choice Choice
	key    [16]byte
}

// Search visits every state within the bounds, breadth first, and stops at the first violation. The
// result does not depend on the number of CPUs.
func Search(b Bounds) Result {
	w := first(b)
	seen := map[[16]byte]struct{}{digest(w.key(nil)): {}}
	path := []node{{parent: -1}}
	level, index := []*world{w}, []int32{0}
	r := Result{States: 1}
	if w.bad != "" {
		r.Violation = w.bad
		return r
	}
	for depth := 1; depth <= b.Depth && len(level) > 0; depth++ {
		r.Depth = depth
		var after []*world
		var afterIndex []int32
		last := depth == b.Depth
		for at := 0; at < len(level); at += block {
			part := level[at:min(at+block, len(level))]
			for i, list := range expand(part, b) {
				for _, n := range list {
					r.Transitions++
					if _, old := seen[n.key]; old {
						continue
					}
					seen[n.key] = struct{}{}
					path = append(path, node{parent: index[at+i], choice: n.choice})
					if n.world.bad != "" {
						r.Violation = n.world.bad
						r.States = len(path)
						r.Trace = trace(b, path)
						return r
					}
					if !last {
						after = append(after, n.world)
						afterIndex = append(afterIndex, int32(len(path)-1))
					}
				}
			}
			clear(part) // free the expanded states
		}
		level, index = after, afterIndex
		r.Widest = max(r.Widest, len(level))
	}
	r.States = len(path)
	return r
}

const block = 1024

// expand returns the successors of each of the states, in order.
func expand(part []*world, b Bounds) [][]next {
	out := make([][]next, len(part))
	var wait sync.WaitGroup
	workers := runtime.GOMAXPROCS(0)
	for k := range workers {
		wait.Go(func() {
			var buf []byte
			for i := k; i < len(part); i += workers {
				w := part[i]
				for _, c := range w.choices(b) {
					n := w.copy()
					n.apply(c)
					buf = n.key(buf[:0])
					out[i] = append(out[i], next{n, c, digest(buf)})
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
func trace(b Bounds, path []node) []string {
	var way []Choice
	for at := int32(len(path) - 1); path[at].parent >= 0; at = path[at].parent {
		way = append(way, path[at].choice)
	}
	w := first(b)
	text := []string{w.summary("everything is well")}
	for i := len(way) - 1; i >= 0; i-- {
		what := w.describe(way[i])
		w.apply(way[i])
		text = append(text, w.summary(what))
	}
	return append(text, "VIOLATION: "+w.bad)
}
