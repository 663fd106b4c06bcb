package audit

import (
	"bufio"
	"bytes"
	"encoding/json"
	"net"
	"net/http"

	"vmctl/node/api"
)

// maxLineBytes limits how much of a response line is retained.
const maxLineBytes = 64 << 10

// outcomeWriter wraps a ResponseWriter to capture the outcome of a call. The status code is not
// enough: a call that streams progress sends status 200 first, and reports a failure in its last
// line.
type outcomeWriter struct {
	http.ResponseWriter
	onAccepted   func() // called once, when the status shows that the call was accepted
	status       int
	line         []byte // last line written
	lineComplete bool   // the field line holds a whole line, so the next write starts a new one
}

func (w *outcomeWriter) recordStatus(status int) {
	if w.status != 0 {
		return
	}
	if w.status = status; status < http.StatusMultipleChoices {
		w.onAccepted()
	}
}

func (w *outcomeWriter) WriteHeader(status int) {
	if status >= http.StatusOK || status == http.StatusSwitchingProtocols {
		w.recordStatus(status)
	}
	w.ResponseWriter.WriteHeader(status)
}

func (w *outcomeWriter) Write(p []byte) (int, error) {
	w.recordStatus(http.StatusOK)
	for part := range bytes.Lines(p) {
		if w.lineComplete {
			w.line = w.line[:0]
		}
		w.line = append(w.line, part[:min(len(part), maxLineBytes-len(w.line))]...)
		w.lineComplete = part[len(part)-1] == '\n'
	}
	return w.ResponseWriter.Write(p)
}

// Hijack implements http.Hijacker. It records the call as accepted, because the proxy that forwards
// a guest console to another node never calls WriteHeader.
func (w *outcomeWriter) Hijack() (net.Conn, *bufio.ReadWriter, error) {
	w.recordStatus(http.StatusSwitchingProtocols)
	return http.NewResponseController(w.ResponseWriter).Hijack()
}

// Unwrap returns the wrapped writer, for http.ResponseController.
func (w *outcomeWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }

// outcome returns the guest that the response names, or the error if the call failed.
func (w *outcomeWriter) outcome() (guest string, failure *api.Error) {
	var last struct {
		VM    string
		Error *api.Error
	}
	_ = json.Unmarshal(w.line, &last) // not every response is a JSON object
	if last.Error != nil && last.Error.Code != "" {
		return "", last.Error
	}
	if w.status >= http.StatusMultipleChoices {
		return "", api.Errorf(api.Failed, "%s", http.StatusText(w.status))
	}
	return last.VM, nil
}
