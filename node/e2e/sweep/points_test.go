package sweep

import (
	"fmt"
	"net"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
)

type stepKind string

const (
	commit   stepKind = "commit"
	send     stepKind = "send"
	syncFile stepKind = "sync"
	syncDir  stepKind = "syncdir"
	rename   stepKind = "rename"
	remove   stepKind = "remove"
)

const httpReply = "reply"

// A point is the moment before a step of a host. Its name is HOST:PROGRAM:KIND:SUBJECT:N, for the Nth such step since
// the request. Numbers count equal steps only, so that a name stays valid when unrelated steps change their order.
type point string

// replied is the moment at which the client learns that its request has succeeded.
const replied point = "replied"

// tidied is the moment at which the site is at rest and has no leftover file. A power cut then must bring none back.
const tidied point = "tidied"

func (p point) parts() (host, program string, kind stepKind) {
	if fields := strings.Split(string(p), ":"); len(fields) > 2 {
		return fields[0], fields[1], stepKind(fields[2])
	}
	return "", "", ""
}

// A fault is what happens at a point: its kind, a dash, and the names of its victims.
type fault string

const (
	powerCut  = "cut"  // the victims lose power, and return at once
	staysDead = "dead" // the victim loses power, and returns only when the protected guests run without it
	agentKill = "kill" // the victim's agent is killed, and starts again at once
)

func (f fault) parts() (kind string, victims []string) {
	kind, hosts, _ := strings.Cut(string(f), "-")
	return kind, strings.Split(hosts, "")
}

// faultsAt returns the faults at a point. It leaves out those that lead to the same stored state as a fault at another point:
//   - A host fails only at its own points. Between them, it neither stores nor sends anything.
//   - A rename or removal becomes durable with the next sync, so a power cut before it is like one before that sync.
//   - A killed agent loses no page cache, so a sync makes no difference to it.
//   - A message stores nothing. It matters to the survivor, and thus if the victim stays dead or keeps its guests.
//   - The survivor cannot see a sync. The victim stays dead only before its messages and commits.
func faultsAt(p point, source, destination string) (faults []fault) {
	if p == tidied {
		return []fault{fault(powerCut + "-" + source + firstPartner)}
	}
	host, program, kind := p.parts()
	victims := []string{host}
	if p == replied {
		victims, program, kind = []string{source, destination}, "node", commit
	}
	isSync := kind == syncFile || kind == syncDir
	add := func(applies bool, kind, victims string) {
		if applies {
			faults = append(faults, fault(kind+"-"+victims))
		}
	}
	for _, victim := range victims {
		add(kind == commit || isSync, powerCut, victim)
		add(kind == commit || kind == send, staysDead, victim)
		add(program == "node" && !isSync, agentKill, victim)
	}
	add((kind == commit || isSync) && (victims[0] == source || victims[0] == destination), powerCut, source+destination)
	return faults
}

var (
	// routine matches the steps that are no points: the guest's own writes, the syncs within a database's commit, and queries.
	routine = regexp.MustCompile(`:qemu-system|:send:mirror\.(Write|Flush|Ack)@|:sync:state/(\w+\.db|etcd/.*/db)$|GET/`)
	// eventLog matches the commits of events and alarms, on which no decision depends.
	eventLog = regexp.MustCompile(`:commit:events\.`)
	// decisive matches the steps of which each repetition has another meaning. Other steps repeat for each chunk of data.
	decisive = regexp.MustCompile(`:commit:|:send:ha\.`)
	// varying matches the parts of a path that differ between runs.
	varying = regexp.MustCompile(`[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-f]{8,}|[A-Z2-7]{8,}|\d{3,}|\bdata-\d[^/]*|\b(?:packs/\w+)`)
)

// These limit how many repetitions of a step are points.
const (
	maxDecisiveRepeats = 24
	maxRepeats         = 2
)

// pointRecorder lists the points that a site's hosts pass during one operation, and can stop the hosts at one of them.
type pointRecorder struct {
	site    *site
	target  point
	fault   fault
	reached func() // called at the target

	mu         sync.Mutex
	isHolding  bool
	isFlushing map[string]bool // by host
	counts     map[string]int
	requests   map[string]string // the latest HTTP request by its client's address
	passed     []point
}

func newPointRecorder(s *site, c crash, reached func()) *pointRecorder {
	return &pointRecorder{
		site: s, target: c.point, fault: c.fault, reached: reached, isFlushing: map[string]bool{}, counts: map[string]int{}, requests: map[string]string{},
	}
}

// proceed reports whether a host may make a call. From the target on, the victims can neither store nor send anything.
func (r *pointRecorder) proceed(host string, call stoppedCall) bool {
	program := call.program()
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.isHolding {
		r.record(host, program, call)
	}
	kind, victims := r.fault.parts()
	return !r.isHolding || !slices.Contains(victims, host) || kind == agentKill && program != "node"
}

func (r *pointRecorder) record(host, program string, call stoppedCall) {
	kind, subject := r.describe(host, call)
	step := fmt.Sprintf("%s:%s:%s:%s", host, program, kind, subject)
	if flushed, found := strings.CutPrefix(subject, "mirror.Flush@"); found {
		r.isFlushing[flushed] = true
	} else if kind == syncFile && r.isFlushing[host] && imageFile.MatchString(subject) { // the guest's flush has reached its replica
		r.isFlushing[host] = false
		return
	}
	if subject == "" || routine.MatchString(step) {
		return
	}
	r.counts[step]++
	if n := r.counts[step]; n <= maxRepeats || n <= maxDecisiveRepeats && decisive.MatchString(step) && !eventLog.MatchString(step) {
		p := point(fmt.Sprint(step, ":", n))
		if r.passed = append(r.passed, p); p == r.target {
			r.isHolding = true
			r.reached()
		}
	}
}

// describe returns an empty subject for a call that changes nothing durable.
func (r *pointRecorder) describe(host string, call stoppedCall) (_ stepKind, subject string) {
	kind, path := call.file()
	if announcement, found := strings.CutPrefix(path, announcementPrefix); found {
		words := strings.Split(announcement, " ")
		if n := len(words); words[0] == string(send) && n >= 4 { // the name of a type may have spaces
			return send, r.describeMessage(strings.Join(words[1:n-2], ""), words[n-2], words[n-1])
		}
		return commit, words[len(words)-1]
	}
	info, err := os.Lstat(path)
	if err != nil && kind == remove {
		return kind, ""
	} else if err == nil && kind == syncFile && info.IsDir() {
		kind = syncDir
	}
	h := r.site.Node(host)
	for name, dir := range map[string]string{"state": h.StateDir(), "pool": r.site.pools[h], "scratch": r.site.scratch} {
		if rest, found := strings.CutPrefix(path, dir); found {
			return kind, name + varying.ReplaceAllString(rest, "_")
		}
	}
	return kind, ""
}

func (r *pointRecorder) describeMessage(name, from, to string) string {
	if name == httpReply {
		name += "-" + r.requests[to]
	} else if strings.Contains(name, "/") {
		name = varying.ReplaceAllString(name, "_")
		r.requests[from] = name
	}
	address, _, _ := net.SplitHostPort(to)
	for _, h := range r.site.Hosts() {
		if h.Addr == address {
			return name + "@" + h.Name
		}
	}
	return ""
}

func (r *pointRecorder) points() []point {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.passed)
}

// disarm makes the target ineffective, unless the hosts have already stopped there.
func (r *pointRecorder) disarm() (isHolding bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.target = ""
	return r.isHolding
}
