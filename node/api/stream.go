package api

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io"
	"iter"
	"net"
	"net/http"
	"os"
	"strings"
	"time"

	"vmctl/vm/logfile"
)

// consoleProtocol is the HTTP Upgrade token for the raw byte stream of a console.
const consoleProtocol = "vmctl-console"

// events streams the event log as one JSON object per line.
func (b *Backend) events(w http.ResponseWriter, r request) {
	filter := EventFilter{VM: r.query("vm"), Follow: r.flag("follow"), Peer: r.flag("peer"), Failovers: r.flag("failovers")}
	since, sinceErr := r.time("since")
	limit, limitErr := r.count("limit")
	after, afterErr := r.count("after")
	err := cmp.Or(sinceErr, limitErr, afterErr)
	if err != nil {
		b.writeError(w, r.Request, err)
		return
	}
	filter.Since, filter.After, filter.Audit = since, after, r.flag("audit")

	var sent uint64
	w.Header().Set("Content-Type", "application/x-ndjson")
	flusher := http.NewResponseController(w)
	_ = flusher.Flush()
	encoder := json.NewEncoder(w)
	for event, err := range b.readEvents(r.Context(), filter) {
		if err != nil {
			_ = encoder.Encode(map[string]*Error{"error": AsError(err)}) // the error goes into the stream, because status 200 was already sent
			return
		}
		if sent++; encoder.Encode(event) != nil || sent == limit || filter.Follow && flusher.Flush() != nil {
			return
		}
	}
}

func (b *Backend) readEvents(ctx context.Context, filter EventFilter) iter.Seq2[Event, error] {
	if filter.Audit {
		return b.History.AuditEvents(ctx, filter)
	}
	return b.Status.Events(ctx, filter)
}

// console connects the client to the guest's serial console or VNC server until either side closes.
func (b *Backend) console(w http.ResponseWriter, r request) {
	if r.Header.Get("Upgrade") != consoleProtocol {
		b.writeError(w, r.Request, Errorf(Usage, "a console needs an Upgrade to %s", consoleProtocol))
		return
	}
	line, err := b.Power.Console(r.Context(), r.guest(), strings.HasSuffix(r.URL.Path, "/screen"))
	if err != nil {
		b.writeError(w, r.Request, err)
		return
	}
	defer line.Close()
	conn, buffered, err := upgrade(w, consoleProtocol)
	if err != nil {
		b.Log.Warn("console not opened", "error", err)
		return
	}
	defer conn.Close()
	// Close the console when the agent stops, because http.Server does not close hijacked
	// connections on shutdown.
	defer context.AfterFunc(r.Context(), func() { conn.Close(); line.Close() })()
	done := make(chan struct{})
	go func() {
		defer close(done)
		_, _ = io.Copy(conn, line)
		conn.Close()
	}()
	_, _ = io.Copy(line, buffered)
	line.Close()
	<-done
}

// upgrade switches a connection to another protocol.
func upgrade(w http.ResponseWriter, protocol string) (net.Conn, *bufio.ReadWriter, error) {
	w.Header().Set("Connection", "Upgrade")
	w.Header().Set("Upgrade", protocol)
	w.WriteHeader(http.StatusSwitchingProtocols)
	return http.NewResponseController(w).Hijack()
}

// logs sends the serial log. With follow=true it also streams new output.
func (b *Backend) logs(w http.ResponseWriter, r request) {
	follow := r.flag("follow")
	tail, err := r.count("tail")
	if err != nil {
		b.writeError(w, r.Request, err)
		return
	}
	path, err := b.Power.SerialLog(r.Context(), r.guest())
	if err != nil {
		b.writeError(w, r.Request, err)
		return
	}
	file, err := os.Open(path)
	if errors.Is(err, os.ErrNotExist) {
		b.writeError(w, r.Request, Errorf(NotFound, "no serial log yet: %s has never run on this node", r.guest()))
		return
	}
	if err != nil {
		b.writeError(w, r.Request, Errorf(Failed, "open the serial log: %v", err))
		return
	}
	defer file.Close()
	w.Header().Set("Content-Type", "application/octet-stream")

	var log io.Reader = file
	older, err := os.Open(logfile.RotatedPath(path))
	if err == nil {
		defer older.Close()
		log = io.MultiReader(older, file)
	}
	if r.query("tail") == "" {
		_, err = io.Copy(w, log)
	} else {
		err = logfile.CopyTail(w, log, tail)
	}
	if err != nil || !follow {
		return
	}
	followLog(r.Context(), w, file)
}

// followInterval is how often a followed log is polled.
const followInterval = 200 * time.Millisecond

func followLog(ctx context.Context, w http.ResponseWriter, file *os.File) {
	flusher := http.NewResponseController(w)
	ticker := time.NewTicker(followInterval)
	defer ticker.Stop()
	for {
		if flusher.Flush() != nil {
			return
		}
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
		if err := rewindIfTruncated(file); err != nil {
			return
		}
		if _, err := io.Copy(w, file); err != nil {
			return
		}
	}
}

// rewindIfTruncated seeks to the start of a log that was truncated since the last read.
func rewindIfTruncated(file *os.File) error {
	offset, err := file.Seek(0, io.SeekCurrent)
	if err != nil {
		return err
	}
	info, err := file.Stat()
	if err != nil || info.Size() >= offset {
		return err
	}
	_, err = file.Seek(0, io.SeekStart)
	return err
}
