package witness

import (
	"bytes"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/ha"
	"vmctl/store/needtest"
)

// ownedRecord returns the lease record of a guest that node a owns and that can fail over to b.
func ownedRecord(t *testing.T, dir string, guest string, rev uint64) ha.GuestRecord {
	return ha.GuestRecord{
		Guest: ha.GuestID(guest), Epoch: 1, Rev: rev, Owner: "a", Standby: "b", Arbiter: witnessID(t, dir), Run: true, Level: ha.LevelResume,
	}
}

// sendHeartbeat sends a heartbeat without waiting for the acknowledgement.
func (v *voter) sendHeartbeat(t *testing.T, renewals ...ha.GuestRecord) {
	t.Helper()
	v.seq++
	if err := v.conn.Send(kindHeartbeat, ha.Heartbeat{From: ha.NodeID(v.id.Node), Boot: 1, Seq: v.seq, Renewals: renewals}); err != nil {
		t.Fatal(err)
	}
}

// TestNothingAcknowledgedIsLost kills the witness at increasing delays between a vote's arrival and
// its acknowledgement. After each restart the witness must know every vote that it acknowledged.
func TestNothingAcknowledgedIsLost(t *testing.T) {
	dir := t.TempDir()
	shop := newCluster(t, "shop", "a")
	other := joinNode(t, shop, "b")
	var acknowledged, rev uint64
	acks, early := 0, 0
	const rounds = 30
	for round := range rounds {
		process, addr := startProcess(t, os.Args[0], dir)
		if round == 0 {
			if err := enrol(shop, addr, readToken(t, dir)); err != nil {
				t.Fatal(err)
			}
		} else if reply := dial(t, other, addr, dir).ask(t, ha.FailoverPreVote{Guest: "g", Epoch: 2}); reply.Record.Rev < acknowledged {
			t.Fatalf("round %d: the witness has revision %d but acknowledged %d", round, reply.Record.Rev, acknowledged)
		}
		owner := dial(t, shop, addr, dir)
		killed := make(chan struct{})
		delay := time.Duration(round) * 150 * time.Microsecond
		if round == rounds-1 {
			delay = time.Second // guarantees at least one acknowledgement
		}
		before := acks
		rev++
		owner.sendHeartbeat(t, ownedRecord(t, dir, "g", rev))
		go func() {
			defer close(killed)
			time.Sleep(delay)
			kill(process)
		}()
		for {
			ack, err := receiveReply[ha.Ack](owner)
			if err != nil {
				break
			}
			if len(ack.Grants) != 1 || !ack.Grants[0].OK {
				t.Fatalf("round %d: %+v", round, ack)
			}
			acks++
			acknowledged = ack.Grants[0].Rev
			rev++
			owner.seq++
			next := ha.Heartbeat{From: "a", Boot: 1, Seq: owner.seq, Renewals: []ha.GuestRecord{ownedRecord(t, dir, "g", rev)}}
			if owner.conn.Send(kindHeartbeat, next) != nil {
				break
			}
		}
		<-killed
		if acks == before {
			early++
		}
	}
	t.Logf("%d kills: %d votes acknowledged, %d kills before the first acknowledgement", rounds, acks, early)
	if acks == 0 {
		t.Error("no vote was acknowledged, so the test proves nothing")
	}
}

// TestRestartedWitnessWaits checks that a restarted witness votes for no failover until a lease
// could have expired, because leases that it acknowledged before the restart may still be valid.
func TestRestartedWitnessWaits(t *testing.T) {
	dir := t.TempDir()
	addr, stop := start(t, dir)
	shop := newCluster(t, "shop", "a")
	other := joinNode(t, shop, "b")
	if err := enrol(shop, addr, readToken(t, dir)); err != nil {
		t.Fatal(err)
	}
	dial(t, shop, addr, dir).heartbeat(t, ownedRecord(t, dir, "g", 1))
	stop()
	began := time.Now()
	addr, _ = start(t, dir)
	standby := dial(t, other, addr, dir)
	reply := standby.claim(t, ha.OwnershipClaim{ID: 1, To: 2, Guest: "g", Prior: 1, Epoch: 2})
	if reply.OK || reply.Verdict != ha.VerdictVoterJustRestarted {
		t.Fatalf("a claim right after the restart got %+v, want JustStarted", reply)
	}
	window := ha.DefaultLeaseTiming().LeaseExpiryWait()
	for claim := uint64(2); ; claim++ {
		reply := standby.claim(t, ha.OwnershipClaim{ID: claim, To: 2, Guest: "g", Prior: 1, Epoch: 2})
		passed := time.Since(began)
		switch {
		case reply.OK && passed < window:
			t.Fatalf("granted %s after the restart, the window is %s", passed, window)
		case reply.OK:
			return
		case passed > window+10*time.Second:
			t.Fatalf("not granted %s after the restart: %+v", passed, reply)
		}
		time.Sleep(20 * time.Millisecond) // the witness uses the real clock
	}
}

// logBuffer is a log destination that is safe for concurrent use.
type logBuffer struct {
	mu   sync.Mutex
	text bytes.Buffer
}

func (j *logBuffer) Write(p []byte) (int, error) {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.text.Write(p)
}

func (j *logBuffer) count(word string) int {
	j.mu.Lock()
	defer j.mu.Unlock()
	return strings.Count(j.text.String(), word)
}

// TestFullDisk checks that the witness sends no vote that it cannot store, while lease renewals
// that need no write continue for other clusters. The failure is logged once, and the witness
// recovers when space is freed.
func TestFullDisk(t *testing.T) {
	needtest.Root(t)
	dir := t.TempDir()
	if err := unix.Mount("witness-test", dir, "tmpfs", 0, "size=2m"); err != nil {
		t.Fatalf("mount: %v", err)
	}
	defer func() {
		if err := unix.Unmount(dir, unix.MNT_DETACH); err != nil {
			t.Error(err)
		}
	}()
	log := &logBuffer{}
	logged := config(dir)
	logged.Log = slog.New(slog.NewTextHandler(log, nil))
	addr, stop := startWith(t, logged)
	defer stop()
	shop, bank := newCluster(t, "shop", "a"), newCluster(t, "bank", "a")
	for _, id := range []*voter{{id: shop}, {id: bank}} {
		if err := enrol(id.id, addr, readToken(t, dir)); err != nil {
			t.Fatal(err)
		}
	}
	stuck, healthy := dial(t, shop, addr, dir), dial(t, bank, addr, dir)
	stuck.heartbeat(t, ownedRecord(t, dir, "g", 1))
	healthy.heartbeat(t, ownedRecord(t, dir, "g", 1))
	filler := fillDisk(t, dir)
	rev := uint64(1)
	refused := false
	for ; !refused && rev < 2000; rev++ { // the store still has some free pages
		// A missing acknowledgement may only mean that the witness is slow, so check the log too.
		refused = stuck.isHeartbeatIgnored(t, addr, dir, manyGuests(t, dir, rev)...) && log.count("votes cannot be stored") > 0
	}
	if !refused {
		t.Fatal("the disk never filled up")
	}
	for range 3 {
		if !stuck.isHeartbeatIgnored(t, addr, dir, manyGuests(t, dir, rev)...) {
			t.Error("a vote that could not be stored was cast")
		}
		healthy.heartbeat(t, ownedRecord(t, dir, "g", 1))
	}
	if n := log.count("votes cannot be stored"); n != 1 {
		t.Errorf("%d alarms", n)
	}
	if err := os.Remove(filler); err != nil {
		t.Fatal(err)
	}
	stuck.heartbeat(t, manyGuests(t, dir, rev)...)
	if n := log.count("votes are stored again"); n != 1 {
		t.Errorf("the alarm was cleared %d times, want 1", n)
	}
}

func manyGuests(t *testing.T, dir string, rev uint64) (list []ha.GuestRecord) {
	for i := range 50 {
		list = append(list, ownedRecord(t, dir, fmt.Sprint("guest", i), rev))
	}
	return list
}

// isHeartbeatIgnored sends a heartbeat and reports whether it goes unacknowledged, in which case it
// reconnects.
func (v *voter) isHeartbeatIgnored(t *testing.T, addr, dir string, renewals ...ha.GuestRecord) bool {
	t.Helper()
	v.sendHeartbeat(t, renewals...)
	v.conn.SetTimeouts(500*time.Millisecond, time.Second)
	_, err := receiveReply[ha.Ack](v)
	if err == nil {
		return false
	}
	v.conn.Close()
	again := dial(t, v.id, addr, dir)
	v.conn, v.in = again.conn, again.in
	return true
}

// fillDisk uses up the free space in dir and returns the path of the filler file.
func fillDisk(t *testing.T, dir string) string {
	t.Helper()
	path := filepath.Join(dir, "filler")
	f, err := os.Create(path)
	if err != nil {
		t.Fatal(err)
	}
	for err == nil {
		_, err = f.Write(make([]byte, 4096))
	}
	if err := f.Close(); err != nil {
		t.Fatal(err)
	}
	return path
}
