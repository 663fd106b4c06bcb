package witness

import (
	"errors"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/ha/wire"
	"vmctl/node/api"
	"vmctl/node/lease"
	"vmctl/node/transport"
	"vmctl/store"
)

func dialTCP(t *testing.T, addr string) net.Conn {
	t.Helper()
	conn, err := net.Dial("tcp", addr)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn
}

// isClosed waits for the witness to close a connection and reports whether it did.
func isClosed(conn net.Conn) bool {
	_ = conn.SetReadDeadline(time.Now().Add(2 * linkTimeout))
	_, err := conn.Read(make([]byte, 1))
	return err != nil && !errors.Is(err, os.ErrDeadlineExceeded)
}

// dialEnrol opens a connection for an enrolment, but sends no request.
func dialEnrol(t *testing.T, id *transport.TLSIdentity, addr, dir string) *voter {
	t.Helper()
	conn, err := id.Dial(t.Context(), remote(t, addr, dir), transport.PurposeEnrol, "", wire.Options{ReadTimeout: 2 * linkTimeout})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return &voter{id: id, conn: conn}
}

// startExposed runs a witness whose internals the test can reach. wait returns the result of serve.
func startExposed(t *testing.T, dir string) (w *witnessServer, addr string, wait func() error) {
	t.Helper()
	db, err := store.Open(filepath.Join(dir, "witness.db"), store.Options{Log: config(dir).Log})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = db.Close() })
	if w, err = newWitness(config(dir), db); err != nil {
		t.Fatal(err)
	}
	listener, done := listen(t), make(chan error, 1)
	go func() { done <- w.serve(t.Context(), listener) }()
	wait = sync.OnceValue(func() error { return <-done })
	t.Cleanup(func() { _ = wait() })
	return w, listener.Addr().String(), wait
}

// TestShutdownClosesEverything checks that links, handshakes and enrolments do not outlive the
// witness, and that its address is free at once.
func TestShutdownClosesEverything(t *testing.T) {
	dir := t.TempDir()
	addr, stop := start(t, dir)
	shop, bank := enrolTwoClusters(t, dir, addr)
	stranger, enrolment, owner := dialTCP(t, addr), dialEnrol(t, bank, addr, dir), dial(t, shop, addr, dir)
	owner.heartbeat(t, ownedRecord(t, dir, "g", 1))
	began := time.Now()
	stop()
	if !isClosed(stranger) || !enrolment.isDisconnected() || !owner.isDisconnected() {
		t.Error("a connection outlives the witness")
	}
	if took := time.Since(began); took > linkTimeout/2 {
		t.Errorf("the shutdown took %s, so it waited for a timeout", took)
	}
	same := config(dir)
	same.Listen = addr
	startWith(t, same)
	dial(t, shop, addr, dir).heartbeat(t, ownedRecord(t, dir, "g", 1))
}

// TestStalledDisk checks that a vote is not acknowledged while its write is stalled, and that
// another cluster's renewals continue meanwhile.
func TestStalledDisk(t *testing.T) {
	dir := t.TempDir()
	w, addr, _ := startExposed(t, dir)
	shop, bank := enrolTwoClusters(t, dir, addr)
	stuck, healthy := dial(t, shop, addr, dir), dial(t, bank, addr, dir)
	healthy.heartbeat(t, ownedRecord(t, dir, "g", 1))
	err := w.db.Update(func(*store.Tx) error { // blocks all other writes
		if !stuck.isHeartbeatIgnored(t, addr, dir, ownedRecord(t, dir, "g", 1)) {
			t.Error("a vote was acknowledged before it was stored")
		}
		if !stuck.isHeartbeatIgnored(t, addr, dir, ownedRecord(t, dir, "g", 1)) {
			t.Error("the repeated vote was acknowledged before it was stored")
		}
		healthy.heartbeat(t, ownedRecord(t, dir, "g", 1))
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	stuck.heartbeat(t, ownedRecord(t, dir, "g", 1))
}

func TestFatalStoreErrorStopsTheWitness(t *testing.T) {
	dir := t.TempDir()
	w, addr, wait := startExposed(t, dir)
	shop, _ := enrolTwoClusters(t, dir, addr)
	owner := dial(t, shop, addr, dir)
	if err := w.db.Close(); err != nil {
		t.Fatal(err)
	}
	owner.sendHeartbeat(t, ownedRecord(t, dir, "g", 1))
	if ack, err := receiveReply[ha.Ack](owner); err == nil {
		t.Fatalf("a vote that was not stored was acknowledged: %+v", ack)
	}
	if err := wait(); !errors.Is(err, store.ErrClosed) {
		t.Errorf("the witness exited with %v, want ErrClosed", err)
	}
}

func TestRefusalsReachTheClient(t *testing.T) {
	dir := t.TempDir()
	addr, _ := start(t, dir)
	shop, bank := newCluster(t, "shop", "a"), newCluster(t, "bank", "a")
	_, err := shop.Dial(t.Context(), remote(t, addr, dir), lease.ConnectionPurpose, "", lease.ConnOptions())
	if !errors.Is(err, wire.ErrRefused) || !strings.Contains(err.Error(), "vmctl witness add") {
		t.Errorf("a cluster that is not enrolled: %v", err)
	}
	request := transport.WitnessEnrolRequest{Secret: readToken(t, dir).Secret, Cluster: bank.Cluster, ClusterName: "bank", CACert: bank.CACert}
	if err := transport.Call(dialEnrol(t, shop, addr, dir).conn, request, &transport.WitnessEnrolReply{}); refusalCode(err) != api.Usage {
		t.Errorf("a request for a different cluster than in the hello: %v", err)
	}
}

func TestBadNodeNamesAreRefused(t *testing.T) {
	dir := t.TempDir()
	addr, _ := start(t, dir)
	shop, _ := enrolTwoClusters(t, dir, addr)
	nameless := *shop
	nameless.Node = ""
	if _, err := nameless.Dial(t.Context(), remote(t, addr, dir), lease.ConnectionPurpose, "", lease.ConnOptions()); !errors.Is(err, wire.ErrRefused) {
		t.Errorf("a node without a name: %v", err)
	}
	long := dial(t, joinNode(t, shop, strings.Repeat("n", maxIDLength+1)), addr, dir)
	_ = long.conn.Send(kindHeartbeat, ha.Heartbeat{From: ha.NodeID(long.id.Node), Boot: 1, Seq: 1}) // may be closed already
	if _, err := receiveReply[ha.Ack](long); err == nil {
		t.Error("a node with an overlong name is served")
	}
}

func TestConcurrentEnrolmentsAreLimited(t *testing.T) {
	dir := t.TempDir()
	w, addr, _ := startExposed(t, dir)
	shop := newCluster(t, "shop", "a")
	for range maxEnrolments {
		w.enrolments <- struct{}{}
	}
	if err := enrol(shop, addr, readToken(t, dir)); err == nil {
		t.Error("an enrolment beyond the limit is served")
	}
	<-w.enrolments
	if err := enrol(shop, addr, readToken(t, dir)); err != nil {
		t.Error(err)
	}
}

func TestConcurrentEnrolmentsUseATokenOnce(t *testing.T) {
	dir := t.TempDir()
	addr, _ := start(t, dir)
	token, results := readToken(t, dir), make(chan error, maxEnrolments)
	for range maxEnrolments {
		id := newCluster(t, "shop", "a")
		go func() { results <- enrol(id, addr, token) }()
	}
	enrolled := 0
	for range maxEnrolments {
		if err := <-results; err == nil {
			enrolled++
		} else if refusalCode(err) != api.Unsafe {
			t.Error(err)
		}
	}
	if enrolled != 1 {
		t.Errorf("one token enrolled %d clusters", enrolled)
	}
}
