package guard

import (
	"fmt"
	"strconv"
	"strings"
	"time"
)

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
