//go:build long

package faults

import (
	"bufio"
	"fmt"
	"net"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
	"vmctl/packaging/lab/drive"
	"vmctl/packaging/testguest"
)

// driveSite is a cluster whose hosts have drives with a volatile write cache: one for the state
// directory, and one for the pool with the disk of the only guest. That guest does nothing but run
// the shell commands that it gets over the network.
type driveSite struct {
	*site
	pools map[*lab.Host]*drive.Drive
	guest api.VM
}

// onDrives returns a fault that is reproduced in a lab of its own, with a guest that host a protects
// at the given level.
func onDrives(name, level, lease string, reproduce func(driveSite) string) []fault {
	return []fault{{name, func(s *site) string {
		d := driveSite{site: s, pools: map[*lab.Host]*drive.Drive{}}
		d.form(lease)
		d.guest = d.startGuest(level)
		problem := reproduce(d)
		if problem != "" {
			for _, h := range s.LiveNodes() {
				s.vmctl(h, "status")
				s.vmctl(h, "events")
			}
		}
		return problem
	}}}
}

func unprepared(*site) {}

func (d driveSite) form(lease string) {
	for i, h := range d.Hosts() {
		_, err := h.MountStateDrive(drive.Config{Size: 16 << 30, Seed: uint64(i)})
		d.must(err)
	}
	for i, h := range d.Nodes() {
		pool, err := h.MountPoolDrive("pool", drive.Config{Size: 16 << 30, Seed: uint64(10 + i)})
		d.must(err)
		d.pools[h] = pool
	}
	d.must(d.FormCluster(d.t.Context()))
	d.mustVmctl(d.A, "ha", "timing", lease)
	for h, pool := range d.pools {
		d.mustVmctl(h, "pool", "add", "p", "dir:"+pool.MountPoint())
	}
}

func (d driveSite) startGuest(level string) api.VM {
	ctx := d.t.Context()
	image, err := testguest.Build(ctx, "../../../.cache/guest")
	d.must(err)
	initrd := filepath.Join(d.dir, "initrd")
	d.must(image.WriteExtendedInitrd(initrd, map[string]string{"bin/workload": d.writeFile("workload", "#!/bin/sh\nexec nc -ll -p 23 -e /bin/sh\n")}))
	d.mustVmctl(d.A, "vm", "create", lab.GuestName, "--memory", "128M", "--kernel", image.Kernel, "--initrd", initrd, "--append", lab.GuestKernelCmdline(),
		"--nic", "bridge=br0", "--disk", "64M,pool=p", "--protection", level, "--durable=false", "--start")
	if problem := d.awaitShell(); problem != "" {
		d.t.Fatal(problem)
	}
	v, err := d.A.WaitForGuestState(ctx, defaultTimeout, func(v api.VM) error {
		if level == "none" {
			return nil
		}
		if v.Protection.Now != level {
			return fmt.Errorf("the protection is %q", v.Protection.Now)
		}
		return lab.ReplicaSynced(v)
	})
	d.must(err)
	return v
}

// send starts a shell script in the guest, and returns the connection with its output.
func (d driveSite) send(script string) (conn net.Conn, err error) {
	err = lab.RunInNetNamespace(d.SwitchNetNamespace(), func() (err error) {
		conn, err = net.DialTimeout("tcp", lab.GuestAddr+":23", time.Second)
		return err
	})
	if err != nil {
		return nil, err
	}
	if _, err := fmt.Fprintln(conn, script+"; exit"); err != nil {
		conn.Close()
		return nil, err
	}
	return conn, nil
}

// run runs a shell script in the guest and returns the first line of its output.
func (d driveSite) run(script string, timeout time.Duration) (string, error) {
	conn, err := d.send(script)
	if err != nil {
		return "", err
	}
	defer conn.Close()
	d.must(conn.SetDeadline(time.Now().Add(timeout)))
	line, err := bufio.NewReader(conn).ReadString('\n')
	return strings.TrimSpace(line), err
}

func (d driveSite) mustRun(script string) string {
	d.t.Helper()
	line, err := d.run(script, 2*time.Minute)
	d.must(err)
	return line
}

func (d driveSite) awaitShell() string {
	err := lab.Eventually(d.t.Context(), defaultTimeout, func() error { _, err := d.run("echo", 5*time.Second); return err })
	if err != nil {
		return fmt.Sprintf("the guest does not answer: %v", err)
	}
	return ""
}

const staysDown = "the guest does not start by itself"

// powerOn powers hosts on, and waits until the guest runs on one of them and answers.
func (d driveSite) powerOn(hosts ...*lab.Host) string {
	for _, h := range hosts {
		d.must(h.PowerOn(d.t.Context()))
	}
	problem := d.eventually(time.Minute, func() string {
		if slices.ContainsFunc(hosts, func(h *lab.Host) bool { return h.ActiveQEMUPID(d.t.Context(), d.guest.UUID) != 0 }) {
			return ""
		}
		return staysDown
	})
	if problem != "" {
		return problem
	}
	return d.awaitShell()
}

// The guest writes like a database: a numbered log record, and then one of the pages, with the same
// number. These are their blocks of 4 KiB.
const logBlock = 12288

var pageBlocks = []int{0, 1024, 2048, 3072, 4096, 5120, 6144, 7168}

// writer observes the guest while it writes, and replies after each page.
type writer struct {
	conn    net.Conn
	reading sync.WaitGroup

	mu      sync.Mutex
	replies []time.Time // when the replies for the records 1, 2, ... arrived
}

// startWriter returns when every page has been written. pageFlags are dd's flags for a page; the log
// is always flushed.
func (d driveSite) startWriter(pageFlags string) *writer {
	conn, err := d.send(`put() { printf '%-4096s' $i >/block; dd if=/block of=/dev/vda bs=4096 seek=$1 $2 2>/dev/null || exit; }; i=0; ` +
		fmt.Sprintf(`while :; do i=$((i + 1)); put %d conv=fsync; put $((i %% 8 * 1024)) %s; echo $i; done`, logBlock, pageFlags))
	d.must(err)
	w := &writer{conn: conn}
	w.reading.Go(func() {
		for lines := bufio.NewScanner(conn); lines.Scan(); {
			w.mu.Lock()
			w.replies = append(w.replies, time.Now())
			w.mu.Unlock()
		}
	})
	d.t.Cleanup(w.stop)
	d.must(lab.Eventually(d.t.Context(), defaultTimeout, func() error {
		if n := w.repliesBefore(time.Now()); n < len(pageBlocks) {
			return fmt.Errorf("the guest has written only %d records", n)
		}
		return nil
	}))
	return w
}

func (w *writer) stop() {
	w.conn.Close()
	w.reading.Wait()
}

func (w *writer) repliesBefore(t time.Time) int {
	w.mu.Lock()
	defer w.mu.Unlock()
	n, _ := slices.BinarySearchFunc(w.replies, t, time.Time.Compare)
	return n
}

// checkRecords checks that the guest's disk has all writes up to a record, in their order.
func (d driveSite) checkRecords(record int) string {
	blocks := strings.Trim(fmt.Sprint(append([]int{logBlock}, pageBlocks...)), "[]")
	line := d.mustRun(`echo $(for b in ` + blocks + `; do dd if=/dev/vda bs=4096 skip=$b count=1 2>/dev/null; done)`)
	var found []int
	for field := range strings.FieldsSeq(line) {
		n, err := strconv.Atoi(field)
		d.must(err)
		found = append(found, n)
	}
	d.t.Logf("record %d was promised; the log and the pages have %v", record, found)
	switch {
	case len(found) != 1+len(pageBlocks) || found[0] < record || slices.Min(found[1:]) <= record-len(pageBlocks):
		return fmt.Sprintf("writes up to record %d are lost: the log and the pages have %v", record, found)
	case slices.Max(found[1:]) > found[0]:
		return fmt.Sprintf("a page is newer than the log: the log and the pages have %v", found)
	}
	return ""
}

// outage cuts the power of the owner and the witness under a writing guest, and that of the peer a gap
// later. Only the peer and the witness return. The guest must boot there with what its level promises.
func outage(gap time.Duration) func(driveSite) string {
	return func(d driveSite) string {
		ctx, level := d.t.Context(), d.guest.Protection.Level
		pageFlags := "conv=fsync"
		if level == "ft" { // a reply needs no flush
			pageFlags = "oflag=direct"
		}
		w := d.startWriter(pageFlags)
		v, err := d.A.WaitForGuestState(ctx, defaultTimeout, lab.ReplicaSyncedSince(time.Now()))
		d.must(err)
		if gap == 0 {
			d.must(lab.PowerCutAtOnce(ctx, d.Hosts()...))
		} else {
			d.must(lab.PowerCutAtOnce(ctx, d.A, d.Witness))
			time.Sleep(gap)
			d.must(lab.PowerCutAtOnce(ctx, d.B))
		}
		w.stop()
		promised := w.repliesBefore(time.Now())
		if level == "resume" {
			promised = w.repliesBefore(v.Checkpoint.Time.Time)
		}
		if problem := d.powerOn(d.B, d.Witness); problem != "" {
			return problem
		}
		return d.checkRecords(promised)
	}
}
