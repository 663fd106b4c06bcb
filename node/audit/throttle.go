package audit

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"
)

// rate allows burst events at once, and one more per interval.
type rate struct {
	burst int
	every time.Duration
}

var (
	perTopic = rate{20, time.Minute}
	perClass = rate{200, 30 * time.Second}
	// failureRate limits how many calls from one source may fail. Beyond the limit, calls from that
	// source are recorded only once they are accepted.
	perFailing = rate{20, time.Hour}
)

// bucket is a token bucket, represented by the time at which it will be full again.
type bucket struct{ full time.Time }

func (b bucket) has(r rate, now time.Time) bool {
	return b.full.Sub(now) <= time.Duration(r.burst-1)*r.every
}

func (b bucket) take(r rate, now time.Time) bucket {
	if b.full.Before(now) {
		b.full = now
	}
	return bucket{b.full.Add(r.every)}
}

// topic is the key by which events are rate-limited and counted.
type topic struct {
	kind, source string
	guest        string // empty unless the guest exists, because a client can invent any number of names
	stranger     bool   // unauthenticated clients have a separate allowance
}

const (
	mostTopics  = 1024
	mostOmitted = 16 // topics whose omitted events are counted separately
)

// throttle decides which refusal events are recorded. The zero value is ready to use.
type throttle struct {
	topics  map[topic]bucket
	classes map[bool]bucket // keyed by topic.anonymous
	omitted map[topic]int
}

// allow reports whether an event may be recorded. If not, allow counts the event as omitted.
func (t *throttle) allow(about topic, now time.Time) bool {
	if t.topics == nil {
		t.topics, t.classes, t.omitted = map[topic]bucket{}, map[bool]bucket{}, map[topic]int{}
	}
	own, class := t.topics[about], t.classes[about.stranger]
	if own.has(perTopic, now) && class.has(perClass, now) {
		forget(t.topics, now)
		t.topics[about], t.classes[about.stranger] = own.take(perTopic, now), class.take(perClass, now)
		return true
	}
	if t.omitted[about] == 0 && len(t.omitted) >= mostOmitted {
		about = topic{kind: about.kind, source: "others"}
	}
	t.omitted[about]++
	return false
}

// pruneBuckets deletes the buckets that have refilled, once there are at least maxTopics buckets.
func forget[K comparable](buckets map[K]bucket, now time.Time) {
	if len(buckets) >= mostTopics {
		maps.DeleteFunc(buckets, func(_ K, b bucket) bool { return !b.full.After(now) })
	}
}

// summaries returns one message per guest about the events omitted since the last call.
func (t *throttle) summaries() map[string]string {
	lists := map[string][]string{}
	for _, about := range slices.SortedFunc(maps.Keys(t.omitted), func(a, b topic) int {
		return cmp.Or(cmp.Compare(t.omitted[b], t.omitted[a]), cmp.Compare(a.kind+a.source, b.kind+b.source))
	}) {
		lists[about.guest] = append(lists[about.guest], fmt.Sprintf("%d %s (%s)", t.omitted[about], about.kind, about.source))
	}
	clear(t.omitted)
	sentences := map[string]string{}
	for guest, list := range lists {
		sentences[guest] = "too many events came to record each; omitted: " + strings.Join(list, ", ")
	}
	return sentences
}
