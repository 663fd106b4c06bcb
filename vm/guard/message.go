package guard

import (
	"fmt"
	"math"
	"strconv"
	"strings"
	"time"
)

const (
	protocolVersion = 1
	maxMessage      = 1024
)

type verb uint8

const (
	verbNone verb = iota
	verbRenew
	verbClaim
	verbRevoke
	verbKill
	verbTerminate
	verbStatus
	verbPauseBegin
	verbPauseEnd
	verbIsolation
	verbUffdCreate
	verbUffd
	verbUffdSupervise
	verbCutoffMap
)

// verbs holds the wire name and argument count of each verb.
var verbs = [...]struct {
	name string
	args int
}{
	verbRenew:      {"renew", 2},
	verbClaim:      {"claim", 2},
	verbRevoke:     {"revoke", 1},
	verbKill:       {"kill", 0},
	verbTerminate:  {"terminate", 1},
	verbStatus:     {"status", 0},
	verbPauseBegin: {"pause-begin", 2},
	verbPauseEnd:   {"pause-end", 1},
	verbIsolation:  {"isolation", 1},

	verbUffdCreate:    {"uffd-create", 1},
	verbUffd:          {"uffd", 0},
	verbUffdSupervise: {"uffd-supervise", 2},
	verbCutoffMap:     {"cutoff-map", 0},
}

// request is a message to a guard. decodeRequest guarantees that time arguments fit in an int64.
type request struct {
	tag  uint64
	verb verb
	args [2]uint64
}

// appendRequest appends the wire form of r to b.
func appendRequest(b []byte, r request) []byte {
	b = appendHeader(b, r.tag)
	b = append(b, verbs[r.verb].name...)
	for _, a := range r.args[:verbs[r.verb].args] {
		b = append(b, ' ')
		b = strconv.AppendUint(b, a, 10)
	}
	return b
}

// decodeRequest parses one packet without allocating. It fails with errMalformed or errVersion. The
// tag is returned even on failure, or 0 if it could not be parsed.
func decodeRequest(packet []byte) (request, error) {
	var r request
	version, rest, ok := cutNumber(packet)
	if !ok {
		return r, errMalformed
	}
	if r.tag, rest, ok = cutNumber(rest); !ok || r.tag == 0 {
		return r, errMalformed
	}
	if version != protocolVersion {
		return r, errVersion
	}
	field, rest := cutField(rest)
	for v := verbRenew; int(v) < len(verbs); v++ {
		if string(field) == verbs[v].name {
			r.verb = v
		}
	}
	if r.verb == verbNone {
		return r, errMalformed
	}
	for i := range verbs[r.verb].args {
		if r.args[i], rest, ok = cutNumber(rest); !ok {
			return r, errMalformed
		}
	}
	if rest != nil || r.hasTimeOverflow() {
		return r, errMalformed
	}
	return r, nil
}

// hasTimeOverflow reports whether a time argument does not fit in an int64.
func (r *request) hasTimeOverflow() bool {
	switch r.verb {
	case verbRenew, verbClaim, verbPauseBegin:
		return r.args[1] > math.MaxInt64
	case verbTerminate:
		return r.args[0] > math.MaxInt64
	}
	return false
}

// cutField splits b at the first space. rest is nil only if there is no space, so a trailing space
// leaves an empty non-nil rest and the message is rejected.
func cutField(b []byte) (field, rest []byte) {
	for i, c := range b {
		if c == ' ' {
			return b[:i], b[i+1:]
		}
	}
	return b, nil
}

// cutNumber splits off a decimal uint64. It accepts only digits without leading zeros.
func cutNumber(b []byte) (n uint64, rest []byte, ok bool) {
	field, rest := cutField(b)
	if len(field) == 0 || len(field) > 20 || field[0] == '0' && len(field) > 1 {
		return 0, rest, false
	}
	for _, c := range field {
		if c < '0' || c > '9' {
			return 0, rest, false
		}
		d := uint64(c - '0')
		if n > (math.MaxUint64-d)/10 {
			return 0, rest, false
		}
		n = n*10 + d
	}
	return n, rest, true
}

func appendHeader(b []byte, tag uint64) []byte {
	b = strconv.AppendUint(b, protocolVersion, 10)
	b = append(b, ' ')
	b = strconv.AppendUint(b, tag, 10)
	return append(b, ' ')
}

func appendOK(b []byte, tag uint64) []byte { return append(appendHeader(b, tag), "ok"...) }

func appendNumber(b []byte, n uint64) []byte {
	return strconv.AppendUint(append(b, ' '), n, 10)
}

func appendError(b []byte, tag uint64, err error) []byte {
	return append(append(appendHeader(b, tag), "error "...), encodeErrorCode(err)...)
}

// reply is a message from a guard: a response (tag > 0) or an event (tag 0).
type reply struct {
	tag    uint64
	err    error    // set for an error response
	fields []string // the fields after "ok", or the event name and its arguments
}

// decodeReply parses one packet from a guard.
func decodeReply(packet []byte) (reply, error) {
	fields := strings.Split(string(packet), " ")
	if len(fields) < 3 {
		return reply{}, fmt.Errorf("%w: %.60q", errMalformed, packet)
	}
	if fields[0] != strconv.Itoa(protocolVersion) {
		return reply{}, fmt.Errorf("%w: %.20q", errVersion, fields[0])
	}
	tag, err := strconv.ParseUint(fields[1], 10, 64)
	if err != nil {
		return reply{}, fmt.Errorf("%w: tag %.30q", errMalformed, fields[1])
	}
	r := reply{tag: tag}
	switch {
	case tag == 0:
		r.fields = fields[2:]
	case fields[2] == "ok":
		r.fields = fields[3:]
	case fields[2] == "error" && len(fields) == 4:
		r.err = decodeErrorCode(fields[3])
	default:
		return reply{}, fmt.Errorf("%w: %.60q", errMalformed, packet)
	}
	return r, nil
}

// appendExit appends the exit event for r to b.
func appendExit(b []byte, r *ExitRecord) []byte {
	b = append(appendHeader(b, 0), "exit"...)
	b = appendNumber(b, uint64(r.PID))
	b = strconv.AppendInt(append(b, ' '), int64(r.Code), 10)
	b = strconv.AppendInt(append(b, ' '), int64(r.Signal), 10)
	b = strconv.AppendInt(append(b, ' '), r.Time.UnixNano(), 10)
	return append(append(b, ' '), r.Reason...)
}

// decodeExit parses the fields of an exit event.
func decodeExit(fields []string) (ExitRecord, error) {
	var n [4]int64
	if len(fields) != 6 || fields[0] != "exit" {
		return ExitRecord{}, fmt.Errorf("%w: event %.60q", errMalformed, fields)
	}
	for i := range n {
		var err error
		if n[i], err = strconv.ParseInt(fields[i+1], 10, 64); err != nil {
			return ExitRecord{}, fmt.Errorf("%w: exit event: %.60q", errMalformed, fields)
		}
	}
	return ExitRecord{
		PID: int(n[0]), Code: int(n[1]), Signal: int(n[2]),
		Time: time.Unix(0, n[3]), Reason: ExitReason(fields[5]),
	}, nil
}
