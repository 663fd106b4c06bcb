package audit

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"
)

// rate allows burst events at once, and one more after every interval.
type rate struct {
	burst int
	every time.Duration
}

var (
	perTopic = rate{20, time.Minute}
	perClass = rate{200, 30 * time.Second}
	// perFailing is how many calls of one source may fail before its calls are recorded only
	// after they were accepted.
	perFailing = rate{20, time.Hour}
)

// bucket is a token bucket, as the time at which it is full again.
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

// topic is what is limited and counted together.
type topic struct {
	kind, source string
	guest        string // empty unless the guest exists: a client can make up any number of names
	stranger     bool   // strangers cannot use up the allowance of authenticated callers
}

const (
	mostTopics  = 1024
	mostOmitted = 16 // topics that are counted one by one
)

// throttle decides which events about refusals are recorded. Its zero value is ready.
type throttle struct {
	topics  map[topic]bucket
	classes map[bool]bucket // by topic.stranger
	omitted map[topic]int
}

// allow reports whether an event may be recorded, and counts it otherwise.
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

// forget drops the buckets that are full again, once there are many.
func forget[K comparable](buckets map[K]bucket, now time.Time) {
	if len(buckets) >= mostTopics {
		maps.DeleteFunc(buckets, func(_ K, b bucket) bool { return !b.full.After(now) })
	}
}

// summaries returns, by guest, a sentence about the events omitted since the last call.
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
