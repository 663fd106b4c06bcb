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
	"vmctl/vm/specs"
)

// withRAMOnTmpfs returns l with the memory file on tmpfs, as in production.
func withRAMOnTmpfs(t *testing.T, l Layout) Layout {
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
func servePages(ctx context.Context, pages *postcopy.Source, memory *os.File) (requested int, err error) {
	defer context.AfterFunc(ctx, func() { pages.Close() })()
	for {
		offset, err := pages.NextRequest()
		if errors.Is(err, io.EOF) || ctx.Err() != nil {
			return requested, nil
		}
		if err != nil {
			return requested, err
		}
		requested++
		data := make([]byte, postcopy.PageSize)
		if _, err := memory.ReadAt(data, offset); err != nil {
			return requested, err
		}
		if err := pages.SendPages(offset, data); err != nil {
			return requested, err
		}
	}
}

// TestPostcopy checks that a guest resumes in another QEMU without any of its memory, and that a
// second agent can take over the transfer. The guest then continues where it stopped and can
// reboot.
func TestPostcopy(t *testing.T) {
	for name, change := range map[string]func(*specs.Spec){
		"plain":  func(s *specs.Spec) { s.NICs = []specs.NIC{{}} },
		"screen": func(s *specs.Spec) { s.Display = specs.DisplayVNC },
	} {
		t.Run(name, func(t *testing.T) { testPostcopy(t, change) })
	}
}

func testPostcopy(t *testing.T, change func(*specs.Spec)) {
	p := realPlatform(t)
	r := testRequest(t, change)
	r.Layout = withRAMOnTmpfs(t, r.Layout)
	source := mustStart(t, p, r)
	awaitCount(t, r.Layout, 5)
	if err := source.StopCPUs(t.Context()); err != nil {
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
	memory, err := os.Open(r.Layout.RAMPath())
	if err != nil {
		t.Fatal(err)
	}
	defer memory.Close()
	if err := source.Kill(t.Context()); err != nil {
		t.Fatal(err)
	}
	reached := lastCount(t, r.Layout)

	dest := r
	dest.Layout = withRAMOnTmpfs(t, testLayout(t, r.Spec.UUID))
	dest.Options, dest.DeadlineNS = StartOptions{Incoming: true, Postcopy: true}, guard.NoLeaseDeadline
	for _, d := range r.Spec.Disks {
		mustRun(t, "cp", r.Layout.DiskFile(d, false).Path, dest.Layout.DiskFile(d, false).Path)
	}
	m := mustStart(t, p, dest)
	if err := m.PreparePostcopy(t.Context()); err != nil {
		t.Fatal(err)
	}
	pages, err := m.LoadPostcopy(t.Context(), r.Host, state, screen)
	if err != nil {
		t.Fatal(err)
	}
	first, end := context.WithCancel(t.Context())
	served := make(chan error, 1)
	go func() {
		requested, err := servePages(first, pages, memory)
		t.Logf("the guest requested %d pages, %v", requested, err)
		served <- err
	}()
	if err := m.AwaitPostcopyLoaded(t.Context()); err != nil {
		t.Fatal(err)
	}
	if err := m.ResumeCPUs(t.Context()); err != nil {
		t.Fatal(err)
	}
	awaitCount(t, dest.Layout, reached+5)
	end()
	if err := <-served; err != nil {
		t.Fatal(err)
	}

	pages, err = ReattachPostcopy(t.Context(), m.Guard().QEMUPID(), dest.Layout, dest.Spec.Memory)
	if err != nil {
		t.Fatal(err)
	}
	presentPages := 0
	for at := int64(0); at < int64(dest.Spec.Memory); at += postcopy.PageSize {
		if pages.HasSent(at) {
			presentPages++
		}
	}
	t.Logf("%d pages were sent", presentPages)
	data := make([]byte, 1<<20)
	for at := int64(0); at < int64(dest.Spec.Memory); at += int64(len(data)) {
		if _, err := memory.ReadAt(data, at); err != nil {
			t.Fatal(err)
		}
		if err := pages.SendPages(at, data); err != nil {
			t.Fatal(err)
		}
	}
	if err := pages.Finish(); err != nil {
		t.Fatal(err)
	}
	if _, err := servePages(t.Context(), pages, memory); err != nil {
		t.Fatal(err)
	}
	if err := m.ClosePostcopyStream(t.Context()); err != nil {
		t.Error(err)
	}
	awaitCount(t, dest.Layout, reached+10)
	if err := m.Reset(t.Context()); err != nil {
		t.Fatal(err)
	}
	awaitTrue(t, func() error {
		if n := lastCount(t, dest.Layout); n > reached {
			return errors.New("the guest has not rebooted")
		}
		return nil
	})
	awaitCount(t, dest.Layout, 3)
}
