package sim

import (
	"fmt"
	"strings"
	"time"

	"vmctl/ha"
)

// finalCheckpointTime is how long a guest is paused before its owner transfers it.
const finalCheckpointTime = 100 * time.Millisecond

// switchOver transfers a guest to the peer. After the preparation time, it pauses the guest, sends
// the peer the final checkpoint, and asks the core to transfer ownership. If any step before the
// transfer fails, the guest continues on this node.
func (st *stage) switchOver(text string, v *volume, streamed bool, preparation time.Duration, then func(ha.Reply)) {
	done := func(r ha.Reply) {
		if text != "" {
			st.logReply(text, r)
		}
		if then != nil {
			then(r)
		}
	}
	h, problem := st.ownerFor(v)
	if problem != "" {
		done(ha.Reply{Code: ha.CodeUnreachable, Text: problem})
		return
	}
	agentGen := h.agentGen
	if problem = st.switchoverBlocker(h, v, agentGen); problem != "" {
		done(ha.Reply{Code: ha.CodeConflict, Text: problem})
		return
	}
	st.after(preparation, func() {
		if problem := st.switchoverBlocker(h, v, agentGen); problem != "" {
			done(ha.Reply{Code: ha.CodeConflict, Text: problem})
			return
		}
		last, ok := v.capture(h)
		if !ok {
			done(ha.Reply{Code: ha.CodeStorage, Text: "the final checkpoint's number could not be stored"})
			return
		}
		before := h.machine[v.index]
		h.machine[v.index] = machine{}
		st.switchingOver[v] = true
		st.after(finalCheckpointTime, func() { st.finishSwitchover(h, v, pendingSwitchover{before, last, agentGen, streamed}, done) })
	})
}

// switchoverBlocker returns why a guest cannot be switched over now, or "".
func (st *stage) switchoverBlocker(h *host, v *volume, agentGen uint64) string {
	peer := st.other(h)
	switch {
	case h.agentGen != agentGen || !h.running():
		return fmt.Sprintf("the agent of %s exited", h.id)
	case v.activeHost() != h || !st.executes(h, v):
		return "the guest is not running"
	case h.records[v.id].Level == ha.LevelNone:
		return "the guest is unprotected: the peer has no replica"
	case !v.engine.attached:
		return "the replica is not in sync"
	case !st.w.linked(h, peer):
		return fmt.Sprintf("%s does not respond", peer.id)
	}
	return ""
}

// pendingSwitchover is a guest that is paused for a switchover.
type pendingSwitchover struct {
	before   machine
	last     checkpoint
	agentGen uint64 // identifies the owner's agent process
	streamed bool
}

// finishSwitchover ends the pause, by transferring the guest or resuming it. If the agent died
// during the pause, the guard resumes the guest.
func (st *stage) finishSwitchover(h *host, v *volume, g pendingSwitchover, done func(ha.Reply)) {
	delete(st.switchingOver, v)
	resume := func() {
		if h.power {
			h.machine[v.index] = g.before
		}
	}
	problem := ""
	switch {
	case h.agentGen != g.agentGen:
		problem = fmt.Sprintf("the agent of %s exited", h.id)
	case !st.w.linked(h, st.other(h)):
		problem = fmt.Sprintf("%s does not respond", st.other(h).id)
	case !v.commit(st.other(h), g.last):
		problem = fmt.Sprintf("%s has not committed the final checkpoint", st.other(h).id)
	}
	if problem != "" {
		resume()
		done(ha.Reply{Code: ha.CodeUnreachable, Text: problem})
		return
	}
	st.lastRequestID++
	st.requests[st.lastRequestID] = request{then: func(r ha.Reply) {
		if r.Code != ha.OK {
			resume()
		}
		done(r)
	}}
	h.deliver(ha.Switchover{ID: st.lastRequestID, Guest: v.id, StateFullyMigrated: g.streamed, KeepsCopy: true})
}

// evacuate switches over a node's guests one at a time, then reports the result.
func (st *stage) evacuate(h *host, rest []*volume, moved, stay []string) {
	for len(rest) > 0 && h.records[rest[0].id].Owner != h.id {
		rest = rest[1:]
	}
	if !h.running() {
		st.logReply(fmt.Sprintf("maintenance on %s", h.id), ha.Reply{Code: ha.CodeUnreachable, Text: "its agent no longer responds"})
		return
	}
	if len(rest) == 0 {
		st.logReply(fmt.Sprintf("maintenance on %s", h.id), ha.Reply{Text: evacuationReport(moved, stay)})
		return
	}
	v := rest[0]
	st.switchOver("switchover "+string(v.id), v, false, 0, func(r ha.Reply) {
		if r.Code == ha.OK {
			moved = append(moved, string(v.id))
		} else {
			stay = append(stay, string(v.id))
		}
		st.evacuate(h, rest[1:], moved, stay)
	})
}

func evacuationReport(moved, stay []string) string {
	text := "switched over " + strings.Join(moved, ", ")
	if len(moved) == 0 {
		text = "no guest switched over"
	}
	if len(stay) > 0 {
		text += "; remaining: " + strings.Join(stay, ", ")
	}
	return text
}
