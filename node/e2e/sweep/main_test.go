package sweep

import (
	"bytes"
	"flag"
	"fmt"
	"net"
	"os"
	"path"
	"regexp"
	"runtime"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/ha/wire"
	"vmctl/node/cli"
	"vmctl/node/registry/member"
	"vmctl/store"
)

var (
	lease    = flag.Duration("sweep.lease", time.Second, "the lease duration; a busy machine needs a longer one")
	patience = flag.Duration("sweep.patience", time.Minute, "how long a site may take to recover")
	stateDir = flag.String("sweep.dir", "../../../.cache/sweep", "the directory for the results, and for the logs of failures")
)

// TestMain runs the tests, unless the arguments are those of vmctl.
func TestMain(m *testing.M) {
	switch {
	case len(os.Args) == 1 || strings.HasPrefix(os.Args[1], "-") && !strings.HasPrefix(os.Args[1], "--"):
		os.Exit(m.Run())
	case os.Args[1] == "etcd":
		os.Exit(member.Main(os.Stdin, os.Stderr))
	case os.Args[1] == "node":
		store.InterceptCommit, wire.BeforeSend = announceCommit, announceMessage
		actAsInstalledAgent()
	}
	os.Exit(cli.Main(os.Args, os.Stdin, os.Stdout, os.Stderr))
}

// announcementPrefix begins a path that never exists. An agent announces a step by unlinking such a
// path, so that the interceptor stops it there as it does at a real file operation.
const announcementPrefix = "/proc/self/crash-point/"

func announce(words ...string) { _ = unix.Unlink(announcementPrefix + strings.Join(words, " ")) }

func announceCommit(_ string, write func() error) error {
	if caller := callerOutside("vmctl/store."); !strings.HasPrefix(caller, "lineage.") { // a pulse, which comes every second
		announce(string(commit), caller)
	}
	return write()
}

var httpRequest = regexp.MustCompile(`^([A-Z]+) (/[^ ?]*)\S* HTTP/1`)

// maxRepeatSize is the size of a frame in which a third vote only repeats its previous answer.
const maxRepeatSize = 16

func announceMessage(conn net.Conn, message any) {
	name := strings.TrimPrefix(fmt.Sprintf("%T", message), "*")
	switch m := message.(type) {
	case nil, uint64, wire.Hello, wire.HelloReply: // pings, unchanged heartbeats and handshakes
		return
	case []byte:
		if request := httpRequest.FindSubmatch(m); request != nil {
			name = string(request[1]) + string(request[2])
		} else if bytes.HasPrefix(m, []byte("HTTP/1")) {
			name = httpReply
		} else if name = callerOutside("vmctl/ha/wire."); name == "" || len(m) <= maxRepeatSize {
			return // the rest of an HTTP message, or an idle third vote
		}
	}
	announce(string(send), name, conn.LocalAddr().String(), conn.RemoteAddr().String())
}

var functionNoise = regexp.MustCompile(`[(*)]|\[.*\]|\.func\d+.*|-range\d+.*`)

// callerOutside names the innermost function of the product on the stack that lacks the prefix.
func callerOutside(prefix string) string {
	var stack [24]uintptr
	frames := runtime.CallersFrames(stack[:runtime.Callers(3, stack[:])])
	for more := true; more; {
		var frame runtime.Frame
		if frame, more = frames.Next(); strings.HasPrefix(frame.Function, "vmctl/") && !strings.HasPrefix(frame.Function, prefix) {
			return path.Base(functionNoise.ReplaceAllString(frame.Function, ""))
		}
	}
	return ""
}
