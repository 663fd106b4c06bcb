package store

import (
	"bufio"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"testing"
	"time"
)

const (
	crashChildEnv = "STORE_TEST_CRASH_CHILD"
	kills         = 40
)

// crashChild commits transactions until it is killed, and prints each sequence number after Update
// returns.
func crashChild(path string) {
	db, err := Open(path, Options{LockTimeout: 10 * time.Second, Schema: crashSchema})
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	for {
		var seq uint64
		err := db.Update(func(tx *Tx) (err error) {
			seq, err = crashWrite(tx)
			return err
		})
		if err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
		if _, err := fmt.Println(seq); err != nil {
			os.Exit(1)
		}
	}
}

var (
	crashLog    = NewLog[string]("crash")
	crashSchema = []SchemaMigration{{Name: "first", Run: func(tx *Tx) error { _, err := crashWrite(tx); return err }}}
)

// crashWrite appends one log entry and writes the same number to two table rows.
func crashWrite(tx *Tx) (uint64, error) {
	next := uint64(1)
	if last, err := crashLog.Last(tx); err == nil {
		next = last.Seq + 1
	}
	g := guest{Name: fmt.Sprint(next), Blob: make([]byte, next%7*1500)}
	for _, key := range []string{fmt.Sprint("row ", next%50), "newest"} {
		if _, err := guests.Put(tx, key, g); err != nil {
			return 0, err
		}
	}
	return crashLog.Append(tx, g.Name)
}

// No acknowledged transaction is lost or half applied when the writer is killed repeatedly.
func TestCommitsSurviveKill(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "killed.db")
	random := rand.New(rand.NewPCG(3, 4))
	acked, total := uint64(0), uint64(0)
	for i := range kills {
		acks := 1 + random.IntN(6) // a count, since a fixed time would allow too few on a busy machine
		if i%8 == 0 {
			acks = 0
		}
		if last := killWriter(t, path, acks, time.Duration(random.IntN(30_000))*time.Microsecond); last > 0 {
			acked = last
		}
		db := openTest(t, path, crashSchema...)
		view(t, db, func(tx *Tx) error {
			entries, err := crashLog.EntriesAfter(tx, 0, 0)
			if err != nil {
				return err
			}
			total = uint64(len(entries))
			// There may be one extra entry, committed just before the kill but not acknowledged.
			if total < acked {
				t.Fatalf("kill %d: %d acknowledged, %d stored", i, acked, total)
			}
			for n, e := range entries {
				if e.Seq != uint64(n+1) || e.Value != fmt.Sprint(n+1) {
					t.Fatalf("kill %d: entry %d is %+v", i, n+1, e)
				}
			}
			newest, err := guests.Get(tx, "newest")
			if err != nil || newest.Value.Name != fmt.Sprint(total) {
				t.Fatalf("kill %d: a transaction is partially applied: log at %d, table at %s (%v)", i, total, newest.Value.Name, err)
			}
			return nil
		})
		if err := db.check(); err != nil {
			t.Fatalf("kill %d: %v", i, err)
		}
		if err := db.Close(); err != nil {
			t.Fatal(err)
		}
	}
	t.Logf("%d kills, %d transactions acknowledged, %d stored", kills, acked, total)
	if acked < 2*kills {
		t.Errorf("only %d transactions: the kills came too early to prove anything", acked)
	}
}

// killWriter starts a writer, waits for acks acknowledgements and then for the given delay, and
// kills it. It returns the last sequence number acknowledged.
func killWriter(t *testing.T, path string, acks int, after time.Duration) (last uint64) {
	t.Helper()
	child := exec.Command(os.Args[0])
	child.Env = append(os.Environ(), crashChildEnv+"="+path)
	child.Stderr = t.Output()
	out, err := child.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := child.Start(); err != nil {
		t.Fatal(err)
	}
	lines := bufio.NewReader(out)
	readAck := func() bool {
		line, err := lines.ReadString('\n')
		if err != nil && err != io.EOF {
			t.Errorf("read from the child: %v", err)
		}
		if err != nil {
			return false // a truncated line is not an acknowledgement
		}
		if last, err = strconv.ParseUint(line[:len(line)-1], 10, 64); err != nil {
			t.Errorf("unexpected output from the child: %q", line)
		}
		return true
	}
	for range acks {
		if !readAck() {
			t.Error("the child exited before it was killed")
		}
	}
	killer := time.AfterFunc(after, func() { _ = child.Process.Kill() })
	for readAck() {
	}
	killer.Stop()
	_ = child.Process.Kill()
	_ = child.Wait() // always fails, because the child was killed
	return last
}
