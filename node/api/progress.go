package api

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"math"
	"net/http"
	"sync"
	"sync/atomic"
)

// maxProgressBacklog is the number of progress lines buffered for a client. When the buffer is
// full, the oldest lines are dropped.
const maxProgressBacklog = 256

// streamProgress runs work and responds with one JSON object per line: progress updates, then the
// result or an error. The work never blocks on the client, which may be suspended.
func streamProgress[T any](b *Backend, w http.ResponseWriter, r *http.Request, work func(onProgress func(T)) (T, error)) {
	lines := make(chan []byte, maxProgressBacklog) // a nil line ends the stream
	var writer sync.WaitGroup
	defer writer.Wait()
	defer pushLine(lines, nil)
	var started atomic.Bool
	emit := func(value any) {
		if !started.Swap(true) {
			w.Header().Set("Content-Type", "application/x-ndjson")
			writer.Go(func() { writeLines(w, lines) })
		}
		if line, err := json.Marshal(value); err == nil {
			ReportJobProgress(r.Context(), json.RawMessage(line))
			pushLine(lines, append(line, '\n'))
		}
	}
	last, err := work(func(update T) { emit(update) })
	ReportJobResult(r.Context(), last)
	ReportJobError(r.Context(), err)
	switch {
	case err != nil && !started.Load():
		b.writeError(w, r, err)
	case err != nil && r.Context().Err() != nil:
		emit(map[string]*Error{"error": interruptionError(r.Context())})
	case err != nil:
		emit(map[string]*Error{"error": AsError(err)}) // the error goes into the stream, because status 200 was already sent
	default:
		emit(last)
	}
}

// pushLine queues a line, and drops the oldest line if the queue is full.
func pushLine(lines chan []byte, line []byte) {
	for {
		select {
		case lines <- line:
			return
		default:
		}
		select {
		case <-lines:
		default:
		}
	}
}

func writeLines(w http.ResponseWriter, lines <-chan []byte) {
	flusher := http.NewResponseController(w)
	for line := <-lines; line != nil; line = <-lines {
		if _, err := w.Write(line); err == nil {
			_ = flusher.Flush()
		}
	}
}

// streamGuestCall posts an operation on a guest and passes each line of the response to onProgress.
// The last line is the result.
func streamGuestCall[T any](ctx context.Context, c *Client, name, verb string, options any, onProgress func(T) error) (last T, err error) {
	path, err := resourcePath("vms", name, "/"+verb)
	if err != nil {
		return last, err
	}
	return streamCall(ctx, c, path, verb+" "+name, options, onProgress)
}

// streamCall posts options to path and passes each line of the response to onProgress. The last
// line is the result. operation describes the call in errors.
func streamCall[T any](ctx context.Context, c *Client, path, operation string, options any, onProgress func(T) error) (last T, err error) {
	var body bytes.Buffer
	if options != nil {
		if err := json.NewEncoder(&body).Encode(options); err != nil {
			return last, err
		}
	}
	response, err := c.open(ctx, http.MethodPost, path, &body, nil)
	if err != nil {
		return last, err
	}
	defer response.Body.Close()
	lines := bufio.NewScanner(response.Body)
	lines.Buffer(nil, math.MaxInt) // do not limit the line length: the result of a prune lists every removed backup
	for lines.Scan() {
		var failure struct {
			Error *Error `json:"error"`
		}
		var next T
		if err := json.Unmarshal(lines.Bytes(), &failure); err != nil {
			return last, Errorf(Failed, "read the progress of %s: %v", operation, err)
		}
		if failure.Error != nil {
			return last, failure.Error
		}
		if err := json.Unmarshal(lines.Bytes(), &next); err != nil {
			return last, Errorf(Failed, "read the progress of %s: %v", operation, err)
		}
		last = next
		if err := onProgress(last); err != nil {
			return last, err
		}
	}
	if err := lines.Err(); err != nil && ctx.Err() == nil {
		return last, Errorf(Unreachable, "the agent stopped answering in the middle of the command: %v", err).
			WithHint("It may or may not have taken effect. Check with `vmctl status` and `vmctl events`.")
	}
	return last, ctx.Err()
}
