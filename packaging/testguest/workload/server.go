package main

import (
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"os/exec"
	"strconv"
	"sync"
	"time"

	"vmctl/packaging/testguest/work"
)

// state holds the latest status for the HTTP and UDP servers.
type state struct {
	started time.Time
	power   power
	mu      sync.Mutex
	status  work.GuestStatus
}

func (s *state) set(status work.GuestStatus) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.status = status
}

func (s *state) get() work.GuestStatus {
	s.mu.Lock()
	defer s.mu.Unlock()
	status := s.status
	status.Clock, status.Uptime = time.Now(), time.Since(s.started).Seconds()
	status.Sizes = diskSizes()
	return status
}

// serveHTTP serves the status on port 80, along with endpoints that trigger actions in the guest.
func (s *state) serveHTTP() {
	mux := http.NewServeMux()
	mux.HandleFunc("/", func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		_ = json.NewEncoder(w).Encode(s.get())
	})
	mux.HandleFunc("/grow", func(w http.ResponseWriter, _ *http.Request) {
		size, err := growFileSystem()
		if err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
			return
		}
		_ = json.NewEncoder(w).Encode(size)
	})
	mux.HandleFunc("/bytes", func(w http.ResponseWriter, r *http.Request) {
		n, err := strconv.ParseInt(r.FormValue("n"), 10, 64)
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		if _, err := io.Copy(io.Discard, r.Body); err != nil { // consume any upload
			return
		}
		w.Header().Set("Content-Length", strconv.FormatInt(n, 10))
		for part := make([]byte, 64<<10); n > 0 && err == nil; n -= int64(len(part)) {
			part = part[:min(n, int64(len(part)))]
			_, err = w.Write(part)
		}
	})
	mux.HandleFunc("/frames", func(w http.ResponseWriter, r *http.Request) {
		if err := sendFrames(r.FormValue("card"), r.FormValue("kind")); err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
		}
	})
	mux.HandleFunc("/lease", func(w http.ResponseWriter, r *http.Request) {
		out, err := exec.Command("/bin/busybox", "udhcpc", "-i", r.FormValue("card"), "-n", "-q", "-f", "-s", "/bin/true").CombinedOutput()
		fmt.Fprintln(w, string(out), err)
	})
	for path, act := range map[string]func(){"/panic": panicKernel, "/poweroff": s.power.off, "/reboot": s.power.reboot} {
		mux.HandleFunc(path, func(w http.ResponseWriter, _ *http.Request) {
			fmt.Fprintln(w, "yes")
			time.AfterFunc(100*time.Millisecond, act)
		})
	}
	fmt.Println("workload: HTTP ended:", http.ListenAndServe(":80", mux))
}

// serveUDP replies to each datagram on port 7 with the status.
func (s *state) serveUDP() {
	conn, err := net.ListenPacket("udp", ":7")
	if err != nil {
		fmt.Println("workload: UDP:", err)
		return
	}
	buffer := make([]byte, 64)
	for {
		_, from, err := conn.ReadFrom(buffer)
		if err != nil {
			continue
		}
		if data, err := json.Marshal(s.get()); err == nil {
			_, _ = conn.WriteTo(data, from)
		}
	}
}

// sender sends a UDP progress datagram to the test after each step of the workload.
type sender struct{ conn net.Conn }

func dial(addr string) sender {
	if addr == "" {
		return sender{}
	}
	conn, err := net.Dial("udp", addr)
	if err != nil {
		fmt.Println("workload: no recorder:", err)
	}
	return sender{conn}
}

func (s sender) send(status work.GuestStatus) {
	if s.conn == nil {
		return
	}
	datagram := work.ProgressDatagram{Token: status.Token, Counter: status.Counter, Chain: status.Chain, Broken: status.Broken, Clock: time.Now().UnixNano()}
	data, err := json.Marshal(datagram)
	if err != nil {
		return
	}
	// Tests capture these datagrams with a packet socket, and nothing listens on the UDP port. The
	// destination therefore replies with ICMP port unreachable, which makes the next write fail
	// without sending. Repeat such a write.
	if _, err := s.conn.Write(data); err != nil {
		_, _ = s.conn.Write(data)
	}
}
