package sweep

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

// report is a line of a guest's serial output; see testdata/counter.S.
type report struct {
	at     time.Time
	host   string
	pid    int
	letter byte
	number int64
	// isInherited is set if the write began in an earlier QEMU, whose memory this one has resumed.
	isInherited bool
}

func (r report) String() string {
	return fmt.Sprintf("%c%d at %s in QEMU %d on %s", r.letter, r.number, r.at.Format("15:04:05.000"), r.pid, r.host)
}

// history holds the reports of one guest from all hosts, oldest first.
type history []report

// String leaves out the reports that merely continue the count.
func (h history) String() (text string) {
	for i, r := range h {
		if i == 0 || i == len(h)-1 || !r.follows(h[i-1]) || !h[i+1].follows(r) {
			text += r.String() + "\n"
		}
	}
	return text
}

func (r report) follows(previous report) bool {
	return r.letter == 'W' && r.pid == previous.pid && r.number == previous.number+1
}

// guestID returns the part of a guest's name that the tests keep when they rename it.
func guestID(name string) string {
	id, _, _ := strings.Cut(name, "-")
	return id
}

var reportPattern = regexp.MustCompile(`[BWXE][0-9a-f]{8}\n`)

// histories returns the history of each guest by its ID.
func (s *site) histories() (map[string]history, error) {
	all := map[string]history{}
	for _, h := range s.Nodes() {
		traces, err := h.SerialTraces()
		if err != nil {
			return nil, err
		}
		for _, trace := range traces {
			id := guestID(trace.Guest)
			for _, at := range reportPattern.FindAllIndex(trace.Output, -1) {
				number, _ := strconv.ParseInt(string(trace.Output[at[0]+1:at[1]-1]), 16, 64)
				letter := trace.Output[at[0]]
				all[id] = append(all[id], report{trace.Times[at[0]], h.Name, trace.PID, letter, number, letter == 'W' && at[0] == 0})
			}
		}
	}
	for _, h := range all {
		slices.SortStableFunc(h, func(a, b report) int { return a.at.Compare(b.at) })
	}
	return all, nil
}

// checkWrites fails unless guests have acknowledged a number of writes since a time.
func (s *site) checkWrites(since time.Time, count int, ids ...string) error {
	histories, err := s.histories()
	for _, id := range ids {
		if h := histories[id]; len(h) < count || h[len(h)-count].at.Before(since) || h[len(h)-1].letter != 'W' {
			err = cmp.Or(err, fmt.Errorf("%s does not write", id))
		}
	}
	return err
}

// span is the time within which a guest's state was captured. A zero end means that the capture may have been completed later.
type span struct{ from, to time.Time }

// hadCounter reports whether the guest's disk may have held a number at some moment of a span.
func (h history) hadCounter(number int64, during span) bool {
	if (len(h) == 0 || h[0].at.After(during.from)) && number <= 1 {
		return true
	}
	for i, r := range h {
		isOver := i+1 < len(h) && h[i+1].at.Before(during.from)
		isNext := i > 0 && (during.to.IsZero() || !h[i-1].at.After(during.to)) // the first report after the span may tell of a boot within it
		if !isOver && (i == 0 || isNext) && (number == r.number || number == r.number+1) {
			return true
		}
	}
	return false
}

// promise says which earlier states a guest may continue from. Without any, it must keep every acknowledged write.
type promise struct {
	source      string // the ID of the guest that this one is a copy of
	copied      span
	restores    []restoreRequest
	checkpoints []knownCheckpoint
}

type restoreRequest struct {
	requested time.Time
	snapshot  span
}

// knownCheckpoint says that a failover after the time known may lose the writes since the time taken.
type knownCheckpoint struct{ known, taken time.Time }

func (s *scenario) promise(id string, change func(*promise)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.promises[id] == nil {
		s.promises[id] = &promise{}
	}
	change(s.promises[id])
}

// checkHistory checks a guest's output against its promise, and counts how often the guest went back to a snapshot.
func (s *scenario) checkHistory(all map[string]history, id string) (restores int, _ error) {
	var p promise
	s.promise(id, func(current *promise) { p = *current })
	h, ended := all[id], map[int]bool{}
	for i := 1; i < len(h); i++ {
		if ended[h[i].pid] {
			return 0, fmt.Errorf("%s ran twice: %v came after %v", id, h[i], h[i-1])
		}
		ended[h[i-1].pid] = h[i-1].pid != h[i].pid
	}
	var acknowledged, highest int64
	for i, r := range h {
		found := r.number // on the disk, before this report
		switch r.letter {
		case 'X':
			return 0, fmt.Errorf("%s has read wrong data from its disk: %v", id, r)
		case 'E':
			return 0, fmt.Errorf("%s has had an I/O error: %v", id, r)
		case 'W':
			found--
		}
		restore := slices.IndexFunc(p.restores, func(q restoreRequest) bool { return q.requested.Before(r.at) && h[:i].hadCounter(found, q.snapshot) })
		switch {
		case i == 0 && p.source != "":
			if !s.sourceHadCounter(all, p, found) {
				return 0, fmt.Errorf("%s has lost writes of %s, of which it is a copy: it begins with %v", id, p.source, r)
			}
			acknowledged = found
		case acknowledged <= found && found <= highest+1: // the last write may have been done without its report
		case i > 0 && r.isInherited && h[i-1].isInherited && r.number == h[i-1].number: // the source of a switchover has taken the guest back
		case restore >= 0:
			p.restores, acknowledged = slices.Delete(slices.Clone(p.restores), restore, restore+1), found
			restores++
		case i > 0 && r.pid != h[i-1].pid && s.hasHadFault() && p.allowsRollback(h[:i], found, r.at):
			acknowledged = found
		default:
			return 0, fmt.Errorf("%s has lost writes: %v follows the acknowledged write %d", id, r, acknowledged)
		}
		if highest = r.number; r.letter == 'W' {
			acknowledged = r.number
		}
	}
	return restores, nil
}

// sourceHadCounter reports whether the source of a copy may have held a number when it was copied. A source that is a copy
// itself has the data of its own source until it runs.
func (s *scenario) sourceHadCounter(all map[string]history, p promise, number int64) bool {
	var ofSource promise
	s.promise(p.source, func(current *promise) { ofSource = *current })
	h := all[p.source]
	isUnchanged := ofSource.source != "" && (len(h) == 0 || h[0].at.After(p.copied.from))
	if isUnchanged && (len(h) == 0 || number < h[0].number) {
		return s.sourceHadCounter(all, ofSource, number)
	}
	return h.hadCounter(number, p.copied)
}

func (p promise) allowsRollback(before history, number int64, at time.Time) bool {
	for _, c := range slices.Backward(p.checkpoints) {
		if c.known.Before(before[len(before)-1].at) || c == p.checkpoints[0] && c.known.Before(at) {
			return before.hadCounter(number, span{from: c.taken})
		}
	}
	return false
}

func (s *scenario) hasHadFault() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.failed) > 0
}
