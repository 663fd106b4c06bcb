//go:build long

package vm

import (
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"testing"

	"vmctl/vm/guard"
	"vmctl/vm/postcopy"
)

// withRAMOnTmpfs returns l with the memory file on tmpfs, as in production.
func onMemory(t *testing.T, l Layout) Layout {
	t.Helper()
	dir, err := os.MkdirTemp("/dev/shm", "vmctl-test-")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	l.RAMFile = filepath.Join(dir, "guest.ram")
	return l
}

// servePages answers the guest's page requests from memory until the transfer is complete or ctx
// ends.
func serve(ctx context.Context, feed *postcopy.Feed, memory *os.File) (wanted int, err error) {
	defer context.AfterFunc(ctx, func() { feed.Close() })()
	for {
		offset, err := feed.Next()
		if errors.Is(err, io.EOF) || ctx.Err() != nil {
			return wanted, nil
		}
		if err != nil {
			return wanted, err
		}
		wanted++
		data := make([]byte, postcopy.Page)
		if _, err := memory.ReadAt(data, offset); err != nil {
			return wanted, err
		}
		if err := feed.Put(offset, data); err != nil {
			return wanted, err
		}
	}
}

// TestPostcopy checks that a guest resumes in another QEMU without any of its memory, and that a
// second agent can take over the transfer. The guest then continues where it stopped and can
// reboot.
func TestRunsAhead(t *testing.T) {
	for name, change := range map[string]func(*Spec){
		"plain":  func(s *Spec) { s.NICs = []NIC{{}} },
		"screen": func(s *Spec) { s.Display = DisplayVNC },
	} {
		t.Run(name, func(t *testing.T) { testRunsAhead(t, change) })
	}
}

func testRunsAhead(t *testing.T, change func(*Spec)) {
	p := realPlatform(t)
	r := testRequest(t, change)
	r.Layout = onMemory(t, r.Layout)
	source := mustStart(t, p, r)
	awaitCount(t, r.Layout, 5)
	if err := source.StandStill(t.Context()); err != nil {
		t.Fatal(err)
	}
	var screen []byte
	if r.Spec.VideoMemory() != 0 {
		screen = make([]byte, r.Spec.VideoMemory())
	}
	state, err := source.SaveDevices(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	memory, err := os.Open(r.Layout.RAM())
	if err != nil {
		t.Fatal(err)
	}
	defer memory.Close()
	if err := source.Kill(t.Context()); err != nil {
		t.Fatal(err)
	}
	reached := lastCount(t, r.Layout)

	there := r
	there.Layout = onMemory(t, testLayout(t, r.Spec.UUID))
	there.Options, there.DeadlineNS = Options{Incoming: true, Ahead: true}, guard.Forever
	for _, d := range r.Spec.Disks {
		mustRun(t, "cp", r.Layout.Disk(d, false).Path, there.Layout.Disk(d, false).Path)
	}
	m := mustStart(t, p, there)
	if err := m.ExpectMemory(t.Context()); err != nil {
		t.Fatal(err)
	}
	feed, err := m.LoadAhead(t.Context(), r.Host, state, screen)
	if err != nil {
		t.Fatal(err)
	}
	first, end := context.WithCancel(t.Context())
	served := make(chan error, 1)
	go func() {
		wanted, err := serve(first, feed, memory)
		t.Logf("the guest wanted %d pages, %v", wanted, err)
		served <- err
	}()
	if err := m.AwaitLoaded(t.Context()); err != nil {
		t.Fatal(err)
	}
	if err := m.Continue(t.Context()); err != nil {
		t.Fatal(err)
	}
	awaitCount(t, there.Layout, reached+5)
	end()
	if err := <-served; err != nil {
		t.Fatal(err)
	}

	feed, err = FindFeed(t.Context(), m.Guard().PID(), there.Layout, there.Spec.Memory)
	if err != nil {
		t.Fatal(err)
	}
	there0 := 0
	for at := int64(0); at < int64(there.Spec.Memory); at += postcopy.Page {
		if feed.Has(at) {
			there0++
		}
	}
	t.Logf("%d pages were there", there0)
	data := make([]byte, 1<<20)
	for at := int64(0); at < int64(there.Spec.Memory); at += int64(len(data)) {
		if _, err := memory.ReadAt(data, at); err != nil {
			t.Fatal(err)
		}
		if err := feed.Put(at, data); err != nil {
			t.Fatal(err)
		}
	}
	if err := feed.End(); err != nil {
		t.Fatal(err)
	}
	if _, err := serve(t.Context(), feed, memory); err != nil {
		t.Fatal(err)
	}
	if err := m.EndFeed(t.Context()); err != nil {
		t.Error(err)
	}
	awaitCount(t, there.Layout, reached+10)
	if err := m.Reset(t.Context()); err != nil {
		t.Fatal(err)
	}
	awaitTrue(t, func() error {
		if n := lastCount(t, there.Layout); n > reached {
			return errors.New("the guest has not rebooted")
		}
		return nil
	})
	awaitCount(t, there.Layout, 3)
}
