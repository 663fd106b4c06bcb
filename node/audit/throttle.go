package audit

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"
)

// rate configures a token bucket, which holds up to burst tokens and gains one per interval.
type rate struct {
	burst    int
	interval time.Duration
}

var (
	topicRate = rate{20, time.Minute}
	classRate = rate{200, 30 * time.Second}
	// failureRate is the allowance of failed calls for one client. A call is normally recorded
	// before it runs. Once a client has used up the allowance, its calls are recorded only after
	// the API has accepted them.
	failureRate = rate{20, time.Hour}
)

// bucket is a token bucket, represented by the time at which it will be full again.
type bucket struct{ fullAt time.Time }

func (b bucket) hasToken(r rate, now time.Time) bool {
	return b.fullAt.Sub(now) <= time.Duration(r.burst-1)*r.interval
}

func (b bucket) take(r rate, now time.Time) bucket {
	if b.fullAt.Before(now) {
		b.fullAt = now
	}
	return bucket{b.fullAt.Add(r.interval)}
}

// topic groups audit events for rate limiting. Events with the same topic share one token bucket
// and one count of omitted events.
type topic struct {
	kind, source string
	guest        string // set only for an existing guest, or a client could get fresh buckets by inventing names
	anonymous    bool   // the client is not authenticated; such clients have a separate overall rate limit
}

const (
	maxTopics        = 1024
	maxOmittedTopics = 16 // omitted events are counted per topic for this many topics, and under "others" beyond that
)

// throttle rate-limits the audit events that a client can trigger at will, such as refused calls.
// The zero value is ready to use.
type throttle struct {
	topics  map[topic]bucket
	classes map[bool]bucket // one overall bucket for unauthenticated clients (true) and one for all others (false)
	omitted map[topic]int
}

// allow reports whether an event may be recorded. If not, allow counts the event as omitted.
func (t *throttle) allow(key topic, now time.Time) bool {
	if t.topics == nil {
		t.topics, t.classes, t.omitted = map[topic]bucket{}, map[bool]bucket{}, map[topic]int{}
	}
	own, class := t.topics[key], t.classes[key.anonymous]
	if own.hasToken(topicRate, now) && class.hasToken(classRate, now) {
		pruneBuckets(t.topics, now)
		t.topics[key], t.classes[key.anonymous] = own.take(topicRate, now), class.take(classRate, now)
		return true
	}
	if t.omitted[key] == 0 && len(t.omitted) >= maxOmittedTopics {
		key = topic{kind: key.kind, source: "others"}
	}
	t.omitted[key]++
	return false
}

// pruneBuckets deletes the buckets that have refilled, once there are at least maxTopics buckets.
func pruneBuckets[K comparable](buckets map[K]bucket, now time.Time) {
	if len(buckets) >= maxTopics {
		maps.DeleteFunc(buckets, func(_ K, b bucket) bool { return !b.fullAt.After(now) })
	}
}

// summaries returns, for each guest, a message that says how many audit events the rate limits have
// omitted since the last call.
func (t *throttle) summaries() map[string]string {
	lists := map[string][]string{}
	for _, key := range slices.SortedFunc(maps.Keys(t.omitted), func(a, b topic) int {
		return cmp.Or(cmp.Compare(t.omitted[b], t.omitted[a]), cmp.Compare(a.kind+a.source, b.kind+b.source))
	}) {
		lists[key.guest] = append(lists[key.guest], fmt.Sprintf("%d %s (%s)", t.omitted[key], key.kind, key.source))
	}
	clear(t.omitted)
	messages := map[string]string{}
	for guest, list := range lists {
		messages[guest] = "too many events to record individually; omitted: " + strings.Join(list, ", ")
	}
	return messages
}
