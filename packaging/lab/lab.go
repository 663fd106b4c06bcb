package lab

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"vmctl/packaging/lab/drive"
)

// These are the addresses and ports of the test network.
const (
	SwitchAddr   = "10.77.0.1"
	GuestAddr    = "10.77.0.50"
	subnetSuffix = "/24"
	recordPort   = 9000

	witnessPort = 7441
)

var hostAddrs = map[string]string{"a": "10.77.0.11", "b": "10.77.0.12", "w": "10.77.0.13"}

// Lab is a simulated cluster for end-to-end tests: the hosts a and b and the witness w, connected
// by a bridge called the switch.
type Lab struct {
	ID          string
	Dir         string // root of the lab's files on disk
	VmctlPath   string // path of vmctl
	Accel       string // the hosts' accelerator; "" means tcg
	TraceSerial bool   // record the guests' serial output for Host.SerialTraces; set it before the hosts start
	// CacheProbes saves a restarted agent the five QEMU processes that list its capabilities.
	CacheProbes bool
	// HideCPULoad shows the agents idle CPUs, so that their choice of a host does not depend on the machine's load.
	HideCPULoad   bool
	A, B, Witness *Host
	Log           func(format string, args ...any)

	further []*Host // the nodes c, d, ... of a grown cluster

	janitor     *exec.Cmd
	janitorPipe *os.File // when this pipe closes, even by a crash, the janitor process removes the lab
}

// New creates the network of a simulated cluster, with all hosts powered off. The hosts run the
// given vmctl binary.
func New(ctx context.Context, vmctlPath string, log func(string, ...any)) (*Lab, error) {
	return NewWithNodes(ctx, vmctlPath, 2, log)
}

// NewWithNodes is like New, for 2 to 16 nodes. They are named a, b, c, and so on.
func NewWithNodes(ctx context.Context, vmctlPath string, nodes int, log func(string, ...any)) (_ *Lab, err error) {
	id := make([]byte, 3)
	if _, err := rand.Read(id); err != nil {
		return nil, err
	}
	l := &Lab{ID: "vl" + hex.EncodeToString(id), VmctlPath: vmctlPath, Log: log}
	if l.Dir, err = os.MkdirTemp("", l.ID+"-"); err != nil {
		return nil, err
	}
	l.A, l.B, l.Witness = l.host("a"), l.host("b"), l.host("w")
	for i := 2; i < nodes; i++ {
		h := l.host(string(rune('a' + i)))
		h.Addr = fmt.Sprintf("10.77.0.%d", 200+i)
		l.further = append(l.further, h)
	}
	if err := l.startJanitor(); err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, l.Close())
		}
	}()
	if err := l.createNetwork(ctx); err != nil {
		return nil, fmt.Errorf("lay the lab's network: %w", err)
	}
	return l, nil
}

func (l *Lab) host(name string) *Host {
	return &Host{
		lab: l, Name: name, Addr: hostAddrs[name], ns: l.ID + name,
		dir: filepath.Join(l.Dir, name), ram: filepath.Join("/dev/shm", l.ID+name),
	}
}

func (l *Lab) switchNS() string { return l.ID + "s" }

func (l *Lab) createNetwork(ctx context.Context) error {
	s := l.switchNS()
	script := []string{
		"ip netns add " + s,
		"ip -n " + s + " link set lo up",
		"ip -n " + s + " link add sw0 type bridge stp_state 0 forward_delay 0",
		"ip -n " + s + " addr add " + SwitchAddr + subnetSuffix + " dev sw0",
		"ip -n " + s + " link set sw0 up",
	}
	for _, h := range l.hosts() {
		script = append(script,
			"ip netns add "+h.ns,
			"ip -n "+h.ns+" link set lo up",
			"ip -n "+s+" link add p"+h.Name+" type veth peer name eth0 netns "+h.ns,
			"ip -n "+s+" link set p"+h.Name+" master sw0 up",
			"ip -n "+h.ns+" link add br0 type bridge stp_state 0 forward_delay 0",
			"ip -n "+h.ns+" link set eth0 master br0 up",
			"ip -n "+h.ns+" addr add "+h.Addr+subnetSuffix+" dev br0",
			"ip -n "+h.ns+" link set br0 up",
		)
	}
	return runScript(ctx, script)
}

func (l *Lab) hosts() []*Host { return append(l.Nodes(), l.Witness) }

// Nodes returns the hosts that run an agent.
func (l *Lab) Nodes() []*Host { return append([]*Host{l.A, l.B}, l.further...) }

// startJanitor starts a process that removes the lab when Close is called or this process exits for
// any reason.
func (l *Lab) startJanitor() error {
	r, w, err := os.Pipe()
	if err != nil {
		return err
	}
	script := `cat >/dev/null
i=0 # a process that is killed may have just started another
while [ $i -lt 100 ]; do
  pids=$(for n in s a b w $3; do ip netns pids "$1$n" 2>/dev/null; done)
  [ -n "$pids" ] || break
  kill -9 $pids 2>/dev/null
  sleep 0.1
  i=$((i + 1))
done
for n in s a b w $3; do ip netns del "$1$n" 2>/dev/null; done
for n in $3; do rm -rf "/dev/shm/$1$n"; done
cut -d ' ' -f 2 /proc/mounts | grep -F "/${2##*/}/" | sort -r | while read -r point; do umount -c -l "$point" 2>/dev/null; done
for n in a b; do umount -l "/dev/shm/$1$n" 2>/dev/null; done
for n in a b; do # hosts that are containers
  rmdir "/run/systemd/nspawn/propagate/$1$n" 2>/dev/null
  for c in /sys/fs/cgroup /sys/fs/cgroup/unified /sys/fs/cgroup/systemd; do
    [ ! -d "$c/$1$n" ] || find "$c/$1$n" -depth -type d -exec rmdir {} \;
  done
done
rm -rf "$2" "/dev/shm/$1a" "/dev/shm/$1b" "/dev/shm/$1w"`
	further := ""
	for _, h := range l.further {
		further += " " + h.Name
	}
	l.janitor = exec.Command("setsid", "sh", "-c", script, "janitor", l.ID, l.Dir, further)
	l.janitor.Stdin = r
	if err := l.janitor.Start(); err != nil {
		return errors.Join(err, r.Close(), w.Close())
	}
	l.janitorPipe = w
	return r.Close()
}

// Close removes the lab and kills everything that runs in it.
func (l *Lab) Close() error {
	if l.janitorPipe == nil {
		return nil
	}
	var err error
	for _, h := range l.hosts() { // first, because a process that waits for a slow drive cannot be killed
		err = errors.Join(err, h.eachDrive((*drive.Drive).Close))
	}
	err = errors.Join(err, l.janitorPipe.Close())
	l.janitorPipe = nil
	return errors.Join(err, l.janitor.Wait())
}

// FormCluster powers on all three hosts and joins them into one cluster.
func (l *Lab) FormCluster(ctx context.Context, joinFlags ...string) error {
	for _, h := range l.hosts() {
		if err := h.PowerOn(ctx); err != nil {
			return err
		}
	}
	if _, err := l.A.RunVmctl(ctx, "cluster", "init", "lab"); err != nil {
		return err
	}
	token, err := l.A.RunVmctl(ctx, "cluster", "token")
	if err != nil {
		return err
	}
	join := append([]string{"cluster", "join", l.A.Addr + ":7440", "--token", strings.TrimSpace(token)}, joinFlags...)
	if _, err := l.B.RunVmctl(ctx, join...); err != nil {
		return err
	}
	return l.AddWitness(ctx)
}

// AddWitness adds the host l.W to the cluster as its witness.
func (l *Lab) AddWitness(ctx context.Context) error {
	token, err := l.Witness.RunVmctl(ctx, "witness", "token", "--state-dir", l.Witness.dir)
	if err != nil {
		return err
	}
	_, err = l.A.RunVmctl(ctx, "witness", "add", fmt.Sprintf("%s:%d", l.Witness.Addr, witnessPort), "--token", strings.TrimSpace(token))
	return err
}

// Partition drops all packets between two hosts, in both directions, until HealFaults is called.
func (l *Lab) Partition(ctx context.Context, x, y *Host) error {
	return errors.Join(x.dropFrom(ctx, y), y.dropFrom(ctx, x))
}

// HealFaults removes all partitions and bandwidth limits, frees the space taken by FillStateDir and
// FillGuestRAMDir, and brings all links up.
func (l *Lab) HealFaults(ctx context.Context) error {
	var failed error
	for _, h := range l.hosts() {
		failed = errors.Join(failed, h.runInNamespace(ctx, "nft", "flush", "ruleset"), h.setLink(ctx, "up"), h.setDirectLink(ctx, "up"),
			h.RemoveBandwidthLimit(ctx), h.RemoveFillerFiles())
	}
	return failed
}

// Eventually polls condition until it returns nil, the timeout expires or ctx is done, and returns
// the last result.
func Eventually(ctx context.Context, timeout time.Duration, condition func() error) error {
	return eventually(ctx, 100*time.Millisecond, timeout, condition)
}

// fastPollInterval is the polling interval for waits whose duration a test measures. It is too
// short for polling an agent.
const fastPollInterval = 10 * time.Millisecond

func eventually(ctx context.Context, interval, timeout time.Duration, condition func() error) error {
	deadline := time.Now().Add(timeout)
	for {
		err := condition()
		if err == nil || time.Now().After(deadline) || ctx.Err() != nil {
			return err
		}
		time.Sleep(interval)
	}
}

func runScript(ctx context.Context, lines []string) error {
	for _, line := range lines {
		args := strings.Fields(line)
		if out, err := exec.CommandContext(ctx, args[0], args[1:]...).CombinedOutput(); err != nil {
			return fmt.Errorf("%s: %w: %s", line, err, out)
		}
	}
	return nil
}

// Hosts returns the nodes and then the witness, w.
func (l *Lab) Hosts() []*Host { return l.hosts() }
