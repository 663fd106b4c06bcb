package audit

import (
	"bufio"
	"bytes"
	"encoding/json"
	"net"
	"net/http"

	"vmctl/node/api"
)

// mostLine bounds the line of a response that is kept.
const mostLine = 64 << 10

// response watches an answer for its outcome. A call that reports progress has sent
// status 200 before it can fail, and ends with a line that has the error.
type response struct {
	http.ResponseWriter
	accepted func() // called once, when the status says that the call was accepted
	status   int
	line     []byte // the last one
	ended    bool   // line is complete
}

func (w *response) begin(status int) {
	if w.status != 0 {
		return
	}
	if w.status = status; status < http.StatusMultipleChoices {
		w.accepted()
	}
}

func (w *response) WriteHeader(status int) {
	if status >= http.StatusOK || status == http.StatusSwitchingProtocols {
		w.begin(status)
	}
	w.ResponseWriter.WriteHeader(status)
}

func (w *response) Write(p []byte) (int, error) {
	w.begin(http.StatusOK)
	for part := range bytes.Lines(p) {
		if w.ended {
			w.line = w.line[:0]
		}
		w.line = append(w.line, part[:min(len(part), mostLine-len(w.line))]...)
		w.ended = part[len(part)-1] == '\n'
	}
	return w.ResponseWriter.Write(p)
}

// Hijack is how a console that is forwarded to the peer begins.
func (w *response) Hijack() (net.Conn, *bufio.ReadWriter, error) {
	w.begin(http.StatusSwitchingProtocols)
	return http.NewResponseController(w.ResponseWriter).Hijack()
}

// Unwrap is for http.ResponseController.
func (w *response) Unwrap() http.ResponseWriter { return w.ResponseWriter }

// outcome returns the guest that the answer names, and the error of a call that failed.
func (w *response) outcome() (guest string, failure *api.Error) {
	var last struct {
		VM    string
		Error *api.Error
	}
	_ = json.Unmarshal(w.line, &last) // not every answer is an object
	if last.Error != nil && last.Error.Code != "" {
		return "", last.Error
	}
	if w.status >= http.StatusMultipleChoices {
		return "", api.Errorf(api.Failed, "%s", http.StatusText(w.status))
	}
	return last.VM, nil
}
