package host

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

func silent() *slog.Logger { return slog.New(slog.NewTextHandler(io.Discard, nil)) }

// Without hardware virtualization the result must be TCG, even if /dev/kvm opens. On other hosts
// either result is valid.
func TestProveOnThisHost(t *testing.T) {
	started := time.Now()
	r, err := Prove(t.Context(), realQEMU, realFirmware, quick)
	took := time.Since(started)
	if err != nil {
		t.Fatal(err)
	}
	t.Logf("%s after %v: %s", r.Accel, took, r.Reason)
	if took > quick+2*time.Second {
		t.Errorf("took %v", took)
	}
	if r.Reason == "" || (r.Accel != KVM && r.Accel != TCG) {
		t.Errorf("got %+v", r)
	}
	if deviceFault("/dev/kvm") == "" && !hardware() && (r.Accel != TCG || !strings.Contains(r.Reason, "vmx")) {
		t.Errorf("KVM without hardware: got %+v", r)
	}
}

func TestVerdictIsRemembered(t *testing.T) {
	firmware := filepath.Join(t.TempDir(), "firmware")
	if err := os.WriteFile(firmware, []byte("one"), 0o600); err != nil {
		t.Fatal(err)
	}
	path := filepath.Join(t.TempDir(), "accel.json")
	s := identify(t.Context(), realQEMU, firmware)
	if s.BootID == "" || s.Kernel == "" || len(s.Modules) == 0 || !strings.Contains(s.QEMU, "version") || s.Firmware == firmware {
		t.Fatalf("the subject has gaps: %+v", s)
	}
	verdict, fault := Result{Accel: TCG, Reason: "first"}, error(nil)
	var calls int
	ask := func(s subject) (Result, error) {
		f, err := find(t.Context(), path, s, true, silent(), func(context.Context, time.Duration) (Result, error) { calls++; return verdict, fault })
		return f.Now(), err
	}
	want := func(what string, s subject, reason string, trials int) {
		t.Helper()
		calls = 0
		r, err := ask(s)
		if !errors.Is(err, fault) || r.Reason != reason || calls != trials {
			t.Errorf("%s: got %+v, %v after %d trials, want %q after %d", what, r, err, calls, reason, trials)
		}
	}
	want("nothing known", s, "first", 1)
	verdict.Reason = "second"
	want("known", s, "first", 0)

	if err := os.WriteFile(firmware, []byte("other"), 0o600); err != nil {
		t.Fatal(err)
	}
	want("other firmware", identify(t.Context(), realQEMU, firmware), "second", 1)
	for name, change := range map[string]func(*subject){
		"other boot":   func(s *subject) { s.BootID = "x" },
		"other kernel": func(s *subject) { s.Kernel = "x" },
		"other module": func(s *subject) { s.Modules = []string{"x"} },
		"other QEMU":   func(s *subject) { s.QEMU = "x" },
		"other guest":  func(s *subject) { s.Guest = "x" },
		"other rule":   func(s *subject) { s.Rule = 1 },
	} {
		other := s
		change(&other)
		want("as before: "+name, s, "second", 1)
		want(name, other, "second", 1)
	}
	unknown := s
	unknown.BootID = ""
	want("boot unknown", unknown, "second", 1)
	want("boot unknown, again", unknown, "second", 1)

	for _, content := range []string{"", "{", "null", `{"accel":"kvm"}`} {
		if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
		want("damaged: "+content, s, "second", 1)
	}
}

// Pending, transient and failed probes are not cached, and an unwritable cache is not an error.
func TestVerdictIsNotRemembered(t *testing.T) {
	s := identify(t.Context(), realQEMU, realFirmware)
	broken := errors.New("broken")
	for _, test := range []struct {
		name, path string
		result     Result
		err        error
	}{
		{"no answer", filepath.Join(t.TempDir(), "f"), Result{Accel: TCG, Reason: "late", Pending: true}, nil},
		{"for the moment", filepath.Join(t.TempDir(), "f"), Result{Accel: TCG, Reason: "no device", Passing: true}, nil},
		{"error", filepath.Join(t.TempDir(), "f"), Result{}, broken},
		{"no directory", "/nowhere/f", Result{Accel: KVM, Reason: "good"}, nil},
	} {
		for range 2 {
			calls := 0
			f, err := find(t.Context(), test.path, s, true, silent(), func(context.Context, time.Duration) (Result, error) { calls++; return test.result, test.err })
			if r := f.Now(); calls != 1 || !errors.Is(err, test.err) || r != test.result {
				t.Errorf("%s: got %+v, %v after %d trials", test.name, r, err, calls)
			}
		}
		if left, _ := filepath.Glob(test.path + "*"); len(left) != 0 {
			t.Errorf("%s left %v", test.name, left)
		}
	}
}

// The detector retries with growing timeouts until the third probe succeeds. A waiting caller gets
// the result, and the result is cached.
func TestAsksUntilKVMAnswers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		path := filepath.Join(t.TempDir(), "f")
		s := subject{BootID: "b"}
		var bounds []time.Duration
		f, err := find(t.Context(), path, s, true, silent(), func(_ context.Context, bound time.Duration) (Result, error) {
			bounds = append(bounds, bound)
			if len(bounds) < 3 {
				time.Sleep(bound)
				return Result{Accel: TCG, Reason: "late", Pending: true}, nil
			}
			return Result{Accel: KVM, Reason: "good"}, nil
		})
		if r := f.Now(); err != nil || !r.Pending || r.Accel != TCG {
			t.Fatalf("at first: got %+v, %v", r, err)
		}
		go f.Run(t.Context())
		if r := f.Wait(t.Context(), time.Second); !r.Pending {
			t.Errorf("after a second: got %+v", r)
		}
		if r := f.Wait(t.Context(), time.Hour); r.Accel != KVM || r.Pending {
			t.Errorf("after all: got %+v", r)
		}
		if want := []time.Duration{quick, 3 * quick, 9 * quick}; !slices.Equal(bounds, want) {
			t.Errorf("tried for %v, want %v", bounds, want)
		}
		synctest.Wait()
		if r, ok := recall(path, s); !ok || r.Accel != KVM {
			t.Errorf("kept is %+v, %v", r, ok)
		}
	})
}

// After a transient failure, such as another hypervisor or missing modules, KVM is detected
// eventually by Run and immediately by Wait.
func TestFindsKVMThatComesLate(t *testing.T) {
	for _, asked := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			var free atomic.Bool
			f, err := find(t.Context(), filepath.Join(t.TempDir(), "f"), subject{BootID: "b"}, true, silent(), func(context.Context, time.Duration) (Result, error) {
				if free.Load() {
					return Result{Accel: KVM, Reason: "good"}, nil
				}
				return Result{Accel: TCG, Reason: "busy", Passing: true}, nil
			})
			if err != nil {
				t.Fatal(err)
			}
			go f.Run(t.Context())
			time.Sleep(time.Hour)
			began := time.Now()
			if r := f.Wait(t.Context(), time.Minute); r.Accel != TCG || time.Since(began) > 0 {
				t.Errorf("busy: %+v after %v", r, time.Since(began))
			}
			free.Store(true)
			var r Result
			if asked {
				r = f.Wait(t.Context(), time.Minute)
			} else {
				time.Sleep(11 * time.Minute)
				r = f.Now()
			}
			if r.Accel != KVM {
				t.Errorf("free, asked %v: %+v", asked, r)
			}
			time.Sleep(11 * time.Minute) // let Run finish
		})
	}
}

// If probes stay inconclusive, Run keeps retrying occasionally but Wait stops blocking.
func TestNobodyWaitsInVain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var trials atomic.Int32
		f, err := find(t.Context(), filepath.Join(t.TempDir(), "f"), subject{}, true, silent(), func(ctx context.Context, bound time.Duration) (Result, error) {
			trials.Add(1)
			select {
			case <-time.After(bound):
			case <-ctx.Done():
			}
			return Result{Accel: TCG, Reason: "late", Pending: true}, nil
		})
		if err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithCancel(t.Context())
		go f.Run(ctx)
		time.Sleep(time.Hour)
		if n := trials.Load(); n < 8 || n > 12 {
			t.Errorf("%d trials in an hour", n)
		}
		asked := time.Now()
		if r := f.Wait(t.Context(), time.Minute); !r.Pending || time.Since(asked) > 0 {
			t.Errorf("got %+v after %v", r, time.Since(asked))
		}
		cancel()
		synctest.Wait()
	})
}
