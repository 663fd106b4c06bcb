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

	"vmctl/store/bubbletest"
	"vmctl/store/needtest"
)

func discardLogger() *slog.Logger { return slog.New(slog.NewTextHandler(io.Discard, nil)) }

// Without hardware virtualization the result must be TCG, even if /dev/kvm opens. On other hosts
// either result is valid.
func TestProbeKVMOnThisHost(t *testing.T) {
	started := time.Now()
	r, err := ProbeKVM(t.Context(), realQEMU, realFirmware, quickProbeTimeout)
	took := time.Since(started)
	if err != nil {
		t.Fatal(err)
	}
	t.Logf("%s after %v: %s", r.Accel, took, r.Reason)
	if took > quickProbeTimeout+2*time.Second {
		t.Errorf("took %v", took)
	}
	if r.Reason == "" || (r.Accel != KVM && r.Accel != TCG) {
		t.Errorf("got %+v", r)
	}
	if kvmDeviceProblem("/dev/kvm") == "" && !hasHardwareVirtualization() && (r.Accel != TCG || !strings.Contains(r.Reason, "vmx")) {
		t.Errorf("KVM without hardware: got %+v", r)
	}
}

func TestAccelResultIsCached(t *testing.T) {
	needtest.QEMU(t)
	firmware := filepath.Join(t.TempDir(), "firmware")
	if err := os.WriteFile(firmware, []byte("one"), 0o600); err != nil {
		t.Fatal(err)
	}
	path := filepath.Join(t.TempDir(), "accel.json")
	s := currentAccelCacheKey(t.Context(), realQEMU, firmware)
	if s.BootID == "" || s.Kernel == "" || len(s.Modules) == 0 || !strings.Contains(s.QEMU, "version") || s.Firmware == firmware {
		t.Fatalf("the cache key is incomplete: %+v", s)
	}
	verdict, fault := AccelProbeResult{Accel: TCG, Reason: "first"}, error(nil)
	var calls int
	ask := func(s accelCacheKey) (AccelProbeResult, error) {
		probe := func(context.Context, time.Duration) (AccelProbeResult, error) { calls++; return verdict, fault }
		f, err := detectAccel(t.Context(), path, s, true, discardLogger(), probe)
		return f.LatestResult(), err
	}
	want := func(what string, s accelCacheKey, reason string, probes int) {
		t.Helper()
		calls = 0
		r, err := ask(s)
		if !errors.Is(err, fault) || r.Reason != reason || calls != probes {
			t.Errorf("%s: got %+v, %v after %d probes, want %q after %d", what, r, err, calls, reason, probes)
		}
	}
	want("nothing known", s, "first", 1)
	verdict.Reason = "second"
	want("known", s, "first", 0)

	if err := os.WriteFile(firmware, []byte("other"), 0o600); err != nil {
		t.Fatal(err)
	}
	want("other firmware", currentAccelCacheKey(t.Context(), realQEMU, firmware), "second", 1)
	for name, change := range map[string]func(*accelCacheKey){
		"other boot":   func(s *accelCacheKey) { s.BootID = "x" },
		"other kernel": func(s *accelCacheKey) { s.Kernel = "x" },
		"other module": func(s *accelCacheKey) { s.Modules = []string{"x"} },
		"other QEMU":   func(s *accelCacheKey) { s.QEMU = "x" },
		"other guest":  func(s *accelCacheKey) { s.Guest = "x" },
		"other rule":   func(s *accelCacheKey) { s.Rule = 1 },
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
func TestAccelResultIsNotCached(t *testing.T) {
	s := currentAccelCacheKey(t.Context(), realQEMU, realFirmware)
	broken := errors.New("broken")
	for _, test := range []struct {
		name, path string
		result     AccelProbeResult
		err        error
	}{
		{"no answer", filepath.Join(t.TempDir(), "f"), AccelProbeResult{Accel: TCG, Reason: "late", Pending: true}, nil},
		{"for the moment", filepath.Join(t.TempDir(), "f"), AccelProbeResult{Accel: TCG, Reason: "no device", Passing: true}, nil},
		{"error", filepath.Join(t.TempDir(), "f"), AccelProbeResult{}, broken},
		{"no directory", "/nowhere/f", AccelProbeResult{Accel: KVM, Reason: "good"}, nil},
	} {
		for range 2 {
			calls := 0
			probe := func(context.Context, time.Duration) (AccelProbeResult, error) { calls++; return test.result, test.err }
			f, err := detectAccel(t.Context(), test.path, s, true, discardLogger(), probe)
			if r := f.LatestResult(); calls != 1 || !errors.Is(err, test.err) || r != test.result {
				t.Errorf("%s: got %+v, %v after %d probes", test.name, r, err, calls)
			}
		}
		if left, _ := filepath.Glob(test.path + "*"); len(left) != 0 {
			t.Errorf("%s left %v", test.name, left)
		}
	}
}

// The detector retries with growing timeouts until the third probe succeeds. A waiting caller gets
// the result, and the result is cached.
func TestDetectorRetriesUntilConclusive(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		path := filepath.Join(t.TempDir(), "f")
		s := accelCacheKey{BootID: "b"}
		var timeouts []time.Duration
		f, err := detectAccel(t.Context(), path, s, true, discardLogger(), func(_ context.Context, timeout time.Duration) (AccelProbeResult, error) {
			timeouts = append(timeouts, timeout)
			if len(timeouts) < 3 {
				time.Sleep(timeout)
				return AccelProbeResult{Accel: TCG, Reason: "late", Pending: true}, nil
			}
			return AccelProbeResult{Accel: KVM, Reason: "good"}, nil
		})
		if r := f.LatestResult(); err != nil || !r.Pending || r.Accel != TCG {
			t.Fatalf("at first: got %+v, %v", r, err)
		}
		go f.ProbeUntilConclusive(t.Context())
		if r := f.WaitForResult(t.Context(), time.Second); !r.Pending {
			t.Errorf("after a second: got %+v", r)
		}
		if r := f.WaitForResult(t.Context(), time.Hour); r.Accel != KVM || r.Pending {
			t.Errorf("final result: got %+v, want KVM", r)
		}
		if want := []time.Duration{quickProbeTimeout, 3 * quickProbeTimeout, 9 * quickProbeTimeout}; !slices.Equal(timeouts, want) {
			t.Errorf("the probe timeouts are %v, want %v", timeouts, want)
		}
		synctest.Wait()
		if r, ok := readAccelCache(path, s); !ok || r.Accel != KVM {
			t.Errorf("the cached result is %+v, %v", r, ok)
		}
	})
}

// KVM may be unusable for a while, because its modules are missing or another hypervisor holds the
// CPU. Afterwards the background probes detect KVM eventually, and a waiting caller detects it
// immediately.
func TestDetectorRecoversFromTransientFailure(t *testing.T) {
	for _, asked := range []bool{false, true} {
		bubbletest.Test(t, func(t *testing.T) {
			var free atomic.Bool
			probe := func(context.Context, time.Duration) (AccelProbeResult, error) {
				if free.Load() {
					return AccelProbeResult{Accel: KVM, Reason: "good"}, nil
				}
				return AccelProbeResult{Accel: TCG, Reason: "busy", Passing: true}, nil
			}
			f, err := detectAccel(t.Context(), filepath.Join(t.TempDir(), "f"), accelCacheKey{BootID: "b"}, true, discardLogger(), probe)
			if err != nil {
				t.Fatal(err)
			}
			go f.ProbeUntilConclusive(t.Context())
			time.Sleep(time.Hour)
			began := time.Now()
			if r := f.WaitForResult(t.Context(), time.Minute); r.Accel != TCG || time.Since(began) > 0 {
				t.Errorf("KVM busy: %+v after %v", r, time.Since(began))
			}
			free.Store(true)
			var r AccelProbeResult
			if asked {
				r = f.WaitForResult(t.Context(), time.Minute)
			} else {
				time.Sleep(11 * time.Minute)
				r = f.LatestResult()
			}
			if r.Accel != KVM {
				t.Errorf("KVM available again, on demand %v: %+v", asked, r)
			}
			time.Sleep(11 * time.Minute) // let ProbeUntilConclusive finish
		})
	}
}

// If probes stay inconclusive, the detector keeps retrying occasionally, but callers no longer wait
// for the result.
func TestWaitStopsBlockingAfterLongestProbe(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		var probes atomic.Int32
		probe := func(ctx context.Context, timeout time.Duration) (AccelProbeResult, error) {
			probes.Add(1)
			select {
			case <-time.After(timeout):
			case <-ctx.Done():
			}
			return AccelProbeResult{Accel: TCG, Reason: "late", Pending: true}, nil
		}
		f, err := detectAccel(t.Context(), filepath.Join(t.TempDir(), "f"), accelCacheKey{}, true, discardLogger(), probe)
		if err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithCancel(t.Context())
		go f.ProbeUntilConclusive(ctx)
		time.Sleep(time.Hour)
		if n := probes.Load(); n < 8 || n > 12 {
			t.Errorf("%d probes in an hour, want 8 to 12", n)
		}
		asked := time.Now()
		if r := f.WaitForResult(t.Context(), time.Minute); !r.Pending || time.Since(asked) > 0 {
			t.Errorf("got %+v after %v", r, time.Since(asked))
		}
		cancel()
		synctest.Wait()
	})
}
