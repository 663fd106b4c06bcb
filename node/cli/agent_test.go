package cli

import (
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/signal"
	"path/filepath"
	"reflect"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"vmctl/ha/golden"
	"vmctl/node/api"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// fakeAgent returns the same response to every request and records the requests.
type fakeAgent struct {
	mu          sync.Mutex
	calls       []string
	body        string
	answer      any
	status      int
	connections atomic.Int32 // number of connections opened
}

func (a *fakeAgent) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	a.mu.Lock()
	a.calls, a.body = append(a.calls, r.Method+" "+r.URL.Path), string(body)
	answer, status := a.answer, a.status
	a.mu.Unlock()
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(answer)
}

// serveAgent serves handler on a Unix socket and points VMCTL_SOCKET at that socket.
func serveAgent(t *testing.T, handler http.Handler, state func(net.Conn, http.ConnState)) {
	t.Helper()
	socket := filepath.Join(t.TempDir(), "s")
	listener, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	server := &http.Server{Handler: handler, ConnState: state}
	done := make(chan struct{})
	go func() { defer close(done); _ = server.Serve(listener) }()
	t.Cleanup(func() { server.Close(); <-done })
	t.Setenv("VMCTL_SOCKET", socket)
}

func startFakeAgent(t *testing.T, answer any) *fakeAgent {
	a := &fakeAgent{answer: answer, status: http.StatusOK}
	serveAgent(t, a, func(_ net.Conn, state http.ConnState) {
		if state == http.StateNew {
			a.connections.Add(1)
		}
	})
	return a
}

var exampleVM = api.VM{
	Name: "web", UUID: "11111111-2222-4333-8444-555555555555", State: "running", Owner: "a", Epoch: 3, Node: "a",
	Protection: api.Protection{Level: "resume", IntervalSeconds: 1}, Replica: &api.Replica{Node: "b", State: "synced"},
	CPUs: 2, Memory: "1GiB", Spec: map[string]any{"name": "web", "cpus": 2},
}

// TestCreateAndStartWarnsOnce checks that `vm create --start` prints a warning once.
func TestCreateAndStartWarnsOnce(t *testing.T) {
	v := exampleVM
	v.Warnings = []string{"web has 4 CPUs"}
	startFakeAgent(t, v)
	if _, _, stderr := run("", "vm", "create", "web", "--start"); strings.Count(stderr, "web has 4 CPUs") != 1 {
		t.Error(stderr)
	}
}

// TestMaxSlowdownAcceptsZero checks that --max-slowdown 0 reaches the agent, so that a limit can be
// reset to its default.
func TestMaxSlowdownAcceptsZero(t *testing.T) {
	a := startFakeAgent(t, exampleVM)
	if code, _, stderr := run("", "vm", "set", "web", "--max-slowdown", "0"); code != 0 || !strings.Contains(a.body, "max_slowdown: 0") {
		t.Errorf("exit code %d, %s; sent %s", code, stderr, a.body)
	}
}

func TestBusIsNotChangedPastAPendingDisk(t *testing.T) {
	current := specs.Spec{Name: "web", Disks: []specs.Disk{{Name: "disk0"}}}
	next, v := specs.EditDisks(current, -1, specs.Disk{Name: "disk1"}), exampleVM
	v.Spec, v.Pending = current, specs.Differences(current, next)
	serveAgent(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var reply any = v
		if strings.HasSuffix(r.URL.Path, "/preview") {
			reply = api.SpecPreview{Current: &current, Next: &next}
		}
		_ = json.NewEncoder(w).Encode(reply)
	}), nil)
	for flags, isRefused := range map[string]bool{"sata": true, "sata --pending": true, "disk1=sata": true, "disk0=sata": false, "virtio": false} {
		code, _, stderr := run("", strings.Fields("vm set web --bus "+flags)...)
		if (code != 0) != isRefused || strings.Contains(stderr, "disk rm web disk1") != isRefused {
			t.Errorf("--bus %s: exit code %d, %s", flags, code, stderr)
		}
	}
}

// TestShowOutputIsValidSpec checks that `vm create -f` accepts the table and JSON output of `vm
// show`.
func TestShowOutputIsValidSpec(t *testing.T) {
	off := false
	spec := specs.Spec{
		Name: "yes", UUID: exampleVM.UUID, CPUs: 2, Memory: 1536 * specs.MiB, Append: "a: b # c", RNG: &off,
		Disks: []specs.Disk{{Name: "1e3", Size: specs.GiB}},
		NICs:  []specs.NIC{{}}, Protection: specs.Protection{Level: "restart", ResyncRate: specs.MiB}, Restart: specs.Restart{WindowSeconds: 30 * 86400},
	}.WithDefaults(vm.Host{})
	shown := exampleVM
	shown.Spec = spec
	a := startFakeAgent(t, shown)
	for _, format := range []string{"json", "table"} {
		code, out, stderr := run("", "vm", "show", "yes", "--output", format)
		if code != 0 {
			t.Fatal(stderr)
		}
		if code, _, stderr := run(out, "vm", "create", "-f", "-"); code != 0 {
			t.Fatal(stderr)
		}
		if got, err := specs.ParseSpec([]byte(a.body)); err != nil || !reflect.DeepEqual(got, spec) {
			t.Errorf("%s: %v\ngot  %+v\nwant %+v", format, err, got, spec)
		}
	}
}

func TestCreateSendsASpec(t *testing.T) {
	a := startFakeAgent(t, exampleVM)
	dir, err := filepath.EvalSymlinks(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	origDir, err := os.Getwd()
	if err != nil {
		t.Fatal(err)
	}
	t.Chdir(dir)
	file := filepath.Join(dir, "web.json")
	if err := os.WriteFile(file, []byte(`{"name": "web"}`), 0o600); err != nil {
		t.Fatal(err)
	}
	key := "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIJ7xLRPOTmRjgYDEtAQ0+7hGB1cb1hNGe+6IJcEKVUA6 anna's: #1\n"
	if err := os.WriteFile(filepath.Join(dir, "k.pub"), []byte(key), 0o600); err != nil {
		t.Fatal(err)
	}
	var sent strings.Builder
	for _, line := range []string{
		"vm create web",
		"vm create --start web",
		"vm create web --cpus 2 --memory 1G --disk image=d.qcow2,size=20G,format=qcow2 --disk 5G,name=data --nic bridge=br0 " +
			"--nic user,forward=tcp:127.0.0.1:80:80,forward=udp:127.0.0.1:53:53 " +
			"--protection resume --interval 0.5 --resync-rate 50M --restart never --isolation stop --autostart",
		"vm create --kernel vmlinuz --initrd /boot/initrd --append console=ttyS0,115200 --machine pc-q35-7.2 --cpu max,+x2apic --accel tcg web",
		"vm create web --image d.qcow2,size=20G --disk 5G --user anna --ssh-key k.pub --password secret " +
			"--ip 10.0.0.5/24 --ip dhcp --gateway 10.0.0.1 --dns 10.0.0.2",
		"vm set web --user bob --cloud-init ''",
		"vm create -f web.json", "vm create --file=" + file, "vm create -f -",
		"vm set web --autostart=false --protection none", "vm set --memory 2G web",
		"vm set web --append ''", "vm set web --kernel ''",
		"vm create web --recovery restart --priority 10 --after db --after cache --attempts 2 --backoff 1.5 " +
			"--failback when-synced --failback-delay 30 --home b --force",
		"vm set web --priority 0 --after ''", "vm set web --resync-rate 0", "vm start web --force", "vm disk resize web disk0 +10G",
	} {
		a.calls = nil
		code, _, stderr := run("name: piped\n", splitArgs(line)...)
		if code != 0 || stderr != "" {
			t.Errorf("vmctl %s: exit code %d, %s", line, code, stderr)
		}
		shown := strings.ReplaceAll(line, dir, "DIR")
		fmt.Fprintf(&sent, "# vmctl %s\n# %s\n%s\n", shown, strings.Join(a.calls, ", "), strings.ReplaceAll(a.body, dir, "DIR"))
	}
	t.Chdir(origDir)
	golden.Compare(t, "create.golden", sent.String())
}

// TestJSONOutput checks that --output json prints valid JSON and nothing else.
func TestJSONOutput(t *testing.T) {
	lists := map[string]any{
		"vm ls": []api.VM{exampleVM}, "status": api.Status{Summary: "s", VMs: []api.VM{exampleVM}}, "node status": api.Status{},
		"cluster init shop": api.Cluster{}, "cluster token": api.JoinToken{Token: "T"}, "cluster join a:1 --token T": api.Cluster{Name: "shop"},
		"cluster status": api.Cluster{}, "cluster leave": struct{}{}, "witness add a:1 --token T": api.Witness{}, "witness remove": struct{}{},
		"witness status": api.Cluster{Witness: &api.Witness{Name: "w"}}, "ha status": api.HAStatus{},
		"ha why web":     api.FailoverExplanation{Isolation: "stop: when its lease ends it is ended here"},
		"ha promote web": exampleVM, "vm show web": exampleVM, "vm create web": exampleVM, "vm set web --cpus 1": exampleVM,
		"vm start web": exampleVM, "vm stop web": exampleVM, "vm rm web": struct{}{}, "vm wait web": exampleVM,
		"vm wait web --state synced": exampleVM, "events": api.Event{Kind: "x"},
		"vm disk resize web disk0 20G": exampleVM, "vm diverged web": exampleVM, "vm diverged web --rm 3": struct{}{},
		"node maintenance on": api.MaintenanceResult{On: true}, "node shutdown": api.NodeShutdownResult{Moved: []string{"web"}},
		"node notify-test": []api.NotifyTest{{OK: true}},
	}
	for line, answer := range lists {
		startFakeAgent(t, answer)
		code, stdout, stderr := run("", append(splitArgs(line), "--output", "json")...)
		if code != 0 || stderr != "" || !json.Valid([]byte(stdout)) {
			t.Errorf("vmctl %s: exit code %d, out %q, err %q", line, code, stdout, stderr)
		}
		code, stdout, stderr = run("", splitArgs(line)...)
		if code != 0 || stdout == "" || stderr != "" || json.Valid([]byte(stdout)) {
			t.Errorf("vmctl %s as a table: exit code %d, out %q, err %q", line, code, stdout, stderr)
		}
	}
}

func TestAgentErrorsSetExitCode(t *testing.T) {
	a := startFakeAgent(t, nil)
	for code, want := range map[api.Code]int{api.Failed: 1, api.Usage: 2, api.NotFound: 3, api.Conflict: 4, api.Unreachable: 5, api.Unsafe: 6, "newer": 1} {
		a.mu.Lock()
		a.status, a.answer = 409, map[string]any{"error": api.Error{Code: code, Message: "it is so", Hint: "do that"}}
		a.mu.Unlock()
		for _, line := range []string{"vm ls", "vm start web", "vm rm web", "cluster leave", "vm console web", "vm logs web", "events -f", "vm wait web"} {
			got, stdout, stderr := run("", splitArgs(line)...)
			if got != want || stdout != "" || stderr != "vmctl: it is so\n  do that\n" {
				t.Errorf("%s of %s: exit code %d, out %q, err %q", code, line, got, stdout, stderr)
			}
		}
	}
	for _, broken := range []any{"", 5, nil, map[string]any{"error": nil}, map[string]any{"error": map[string]any{}}} {
		a.mu.Lock()
		a.status, a.answer = 500, broken
		a.mu.Unlock()
		if code, _, stderr := run("", "vm", "rm", "web"); code != 1 || stderr == "" {
			t.Errorf("an answer of %v: exit code %d, %q", broken, code, stderr)
		}
	}
}

func TestWait(t *testing.T) {
	a := startFakeAgent(t, exampleVM)
	code, _, stderr := run("", "vm", "wait", "web", "--state", "stopped", "--timeout", "450ms")
	if code != 1 || !strings.Contains(stderr, "after 450ms it is running") {
		t.Errorf("exit code %d, %s", code, stderr)
	}
	if n := a.connections.Load(); n != 1 {
		t.Errorf("wait opened %d connections", n)
	}
	if code, _, stderr := run("", "vm", "wait", "web", "--timeout", "0s"); code != 1 {
		t.Errorf("zero timeout: exit code %d, %s", code, stderr)
	}
}

// TestWaitForAReplica checks that a timeout of --state synced describes the replica.
func TestWaitForAReplica(t *testing.T) {
	for want, v := range map[string]api.VM{
		"it is running, its replica resync 40 %": {
			State: "running", Protection: api.Protection{Level: "resume"}, Replica: &api.Replica{State: "resync", Progress: 0.4},
		},
		"it is not protected and has no replica": {State: "running", Protection: api.Protection{Level: "none"}},
		"it is stopped, without a replica":       {State: "stopped", Protection: api.Protection{Level: "restart"}},
	} {
		startFakeAgent(t, v)
		if code, _, stderr := run("", "vm", "wait", "web", "--state", "synced", "--timeout", "450ms"); code != 1 || !strings.Contains(stderr, want) {
			t.Errorf("exit code %d, %s, want %q", code, stderr, want)
		}
	}
}

// TestSingularAndPlural checks the grammar of messages that contain counts or a time that may be
// "never".
func TestSingularAndPlural(t *testing.T) {
	one := api.UnmigratedGuest{VM: "db", Reason: "r"}
	for _, c := range []struct {
		line   string
		answer any
		say    string
	}{
		{"node maintenance on", api.MaintenanceResult{Node: "a", On: true, Stay: []api.UnmigratedGuest{one}}, "1 guest stays on a\n"},
		{"node maintenance on", api.MaintenanceResult{Node: "a", On: true, Stay: []api.UnmigratedGuest{one, one}}, "2 guests stay on a\n"},
		{"node maintenance on", api.MaintenanceResult{Node: "a"}, "was turned off during the drain\n"},
		{"node shutdown", api.NodeShutdownResult{Node: "a", Stay: []api.UnmigratedGuest{one}}, "1 guest could not be stopped on a\n"},
		{"node notify-test", []api.NotifyTest{{}}, "1 of 1 target failed"},
		{"node notify-test", []api.NotifyTest{{}, {OK: true}}, "1 of 2 targets failed"},
		{"node status", api.Status{Node: api.Node{CPUs: 1}}, "1 CPU, "},
		{"node status", api.Status{Node: api.Node{Alarms: []api.Alarm{{Kind: "clock", Text: "t"}}}}, "clock: t"},
		{"status", api.Status{Node: api.Node{Guests: 1}}, ", 1 guest\n"},
		{"status", api.Status{Cluster: &api.Cluster{Members: []api.Member{{Name: "b"}}}}, "NOT REACHABLE, never seen\n"},
		{"cluster status", api.Cluster{Self: "a", Members: []api.Member{{Name: "b"}}}, "never"},
		{"witness status", api.Cluster{Witness: &api.Witness{}}, "NOT REACHABLE, never seen\n"},
	} {
		startFakeAgent(t, c.answer)
		if _, stdout, stderr := run("", splitArgs(c.line)...); !strings.Contains(stdout+stderr, c.say) || strings.Contains(stdout, "never ago") {
			t.Errorf("vmctl %s printed\n%s%s\nwant %q", c.line, stdout, stderr, c.say)
		}
	}
}

// TestInterrupted checks that an unresponsive agent cannot block a command beyond its timeout or a
// signal.
func TestInterrupted(t *testing.T) {
	opened, closed := make(chan struct{}), make(chan struct{}) // track the console connection
	silent := func(w http.ResponseWriter, r *http.Request) {
		if !strings.HasSuffix(r.URL.Path, "/console") {
			<-r.Context().Done()
			return
		}
		w.Header().Set("Connection", "Upgrade")
		w.Header().Set("Upgrade", r.Header.Get("Upgrade"))
		w.WriteHeader(http.StatusSwitchingProtocols)
		conn, _, err := http.NewResponseController(w).Hijack()
		if err != nil {
			return
		}
		close(opened)
		_, _ = conn.Read(make([]byte, 1))
		conn.Close()
		close(closed)
	}
	serveAgent(t, http.HandlerFunc(silent), nil)
	if code, _, stderr := run("", "vm", "wait", "web", "--timeout", "100ms"); code != 1 || !strings.Contains(stderr, "did not answer") {
		t.Errorf("wait: exit code %d, %s", code, stderr)
	}
	caught := make(chan os.Signal, 100) // keeps SIGINT from killing the test
	signal.Notify(caught, os.Interrupt)
	defer signal.Stop(caught)
	pipe, pipeWriter, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer pipeWriter.Close()
	for line, want := range map[string]int{
		"vm ls": exitInterrupted, "vm create -f -": exitInterrupted, "vm stop web": exitInterrupted, "vm console web": exitInterrupted, "events -f": 0,
	} {
		done := make(chan int, 1)
		go func() { done <- Main(append([]string{"vmctl"}, splitArgs(line)...), pipe, io.Discard, io.Discard) }()
		if line == "vm console web" {
			<-opened
		}
		for code := -1; code < 0; { // repeat until the command has installed its signal handler
			if err := syscall.Kill(os.Getpid(), syscall.SIGINT); err != nil {
				t.Fatal(err)
			}
			<-caught // a late signal would interrupt the next command
			select {
			case code = <-done:
				if code != want {
					t.Errorf("%s: exit code %d after a signal, want %d", line, code, want)
				}
			case <-time.After(50 * time.Millisecond):
			}
		}
	}
	<-closed
}

// TestNodeProblemsAreReported checks that problems appear in the output and, where the command
// failed, in the exit code.
func TestNodeProblemsAreReported(t *testing.T) {
	for line, c := range map[string]struct {
		answer any
		code   int
		say    string
	}{
		"node notify-test": {[]api.NotifyTest{{Target: "syslog", OK: true}, {Target: "webhook x", Error: "403 Forbidden"}}, 1,
			"webhook x  FAILED: 403 Forbidden"},
		"node maintenance on": {api.MaintenanceResult{On: true, Moved: []string{"web"}, Stay: []api.UnmigratedGuest{{VM: "db", Reason: "it is not protected"}},
			Stopped: []api.UnmigratedGuest{{VM: "old", Reason: "its replica is outdated"}}}, 4, "old  is stopped and stays here: its replica is outdated"},
		"node shutdown": {api.NodeShutdownResult{Stopped: []api.UnmigratedGuest{{VM: "db", Reason: "guest; it is not protected"}},
			Stay: []api.UnmigratedGuest{{VM: "web", Reason: "hangs"}}}, 1,
			"db   was stopped: guest; it is not protected"},
		"vm diverged web": {api.VM{Kept: []api.DivergedDisks{{Node: "b", Epoch: 3, Path: "/p", Bytes: 3 << 20, ReplicaComplete: true}}}, 0,
			"b     3      complete"},
		"node status": {api.Status{Node: api.Node{Notify: []api.NotifyTarget{{Target: "webhook x", Delivered: 3, Waiting: 2, Lost: 1, Error: "no route"}}}}, 0,
			"webhook x: 3 delivered, 2 WAITING, 1 LOST: no route"},
		"status": {api.Status{Cluster: &api.Cluster{Members: []api.Member{{Name: "b", State: api.MemberMaintenance}}}}, 0,
			"in maintenance, not reachable"},
		"status --":      {api.Status{Node: api.Node{Name: "a", Accel: "kvm", Maintenance: true}}, 0, "in maintenance, kvm"},
		"cluster status": {api.Cluster{Self: "a", Members: []api.Member{{Name: "b", State: api.MemberDown}}}, 0, "NO, shut down"},
	} {
		startFakeAgent(t, c.answer)
		if code, stdout, stderr := run("", splitArgs(line)...); code != c.code || !strings.Contains(stdout, c.say) || (code != 0) != (stderr != "") {
			t.Errorf("vmctl %s: exit code %d, out\n%s, err %q", line, code, stdout, stderr)
		}
	}
}
