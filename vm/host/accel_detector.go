package host

import (
	"context"
	"log/slog"
	"sync"
	"time"
)

// AccelDetector tracks which accelerator works on this host. It probes KVM repeatedly until the
// result is conclusive.
type AccelDetector struct {
	cachePath string // cache file; if it is unusable, KVM is just probed again
	cacheKey  accelCacheKey
	probe     func(context.Context, time.Duration) (AccelProbeResult, error)
	log       *slog.Logger

	mu          sync.Mutex
	result      AccelProbeResult
	resolveOnce sync.Once
	resolved    chan struct{} // closed once the result is conclusive or the longest probe was inconclusive
	probeNow    chan struct{} // requests the next probe at once, because a caller is waiting for the result
}

// DetectAccel returns a detector with an initial result, taken from the file at cachePath or from a
// probe of at most three seconds. The cache is valid until the host reboots or its kernel, KVM
// modules, QEMU or firmware change. An inconclusive result stays pending until ProbeUntilConclusive
// resolves it. DetectAccel fails only if ctx ends or QEMU cannot be started.
func DetectAccel(ctx context.Context, cachePath, qemuPath, firmwarePath string, log *slog.Logger) (*AccelDetector, error) {
	return detectAccel(ctx, cachePath, currentAccelCacheKey(ctx, qemuPath, firmwarePath), kvmDeviceProblem("/dev/kvm") == "", log, func(ctx context.Context, timeout time.Duration) (AccelProbeResult, error) {
		return ProbeKVM(ctx, qemuPath, firmwarePath, timeout)
	})
}

// detectAccel implements DetectAccel. The cache is used only if deviceOK reports that /dev/kvm is
// usable.
func detectAccel(ctx context.Context, path string, s accelCacheKey, deviceOK bool, log *slog.Logger, probe func(context.Context, time.Duration) (AccelProbeResult, error)) (*AccelDetector, error) {
	d := &AccelDetector{cachePath: path, cacheKey: s, probe: probe, log: log, resolved: make(chan struct{}), probeNow: make(chan struct{}, 1)}
	if r, ok := readAccelCache(path, s); ok && deviceOK {
		d.setResult(r, quickProbeTimeout)
		return d, nil
	}
	return d, d.probeAndCache(ctx, quickProbeTimeout)
}

func (d *AccelDetector) probeAndCache(ctx context.Context, timeout time.Duration) error {
	r, err := d.probe(ctx, timeout)
	if err != nil {
		return err
	}
	d.setResult(r, timeout)
	if r.Pending || r.Passing {
		return nil
	}
	if err := writeAccelCache(d.cachePath, accelCacheEntry{Subject: d.cacheKey, AccelProbeResult: r}); err != nil {
		d.log.Warn("cannot cache the KVM test result; the next start tests KVM again", "error", err)
	}
	return nil
}

func (d *AccelDetector) setResult(r AccelProbeResult, timeout time.Duration) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if r != d.result {
		r.logTo(d.log)
	}
	d.result = r
	if !r.Pending || timeout >= maxProbeTimeout {
		d.resolveOnce.Do(func() { close(d.resolved) })
	}
}

// LatestResult returns the latest result without blocking.
func (d *AccelDetector) LatestResult() AccelProbeResult {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.result
}

// WaitForResult returns the latest result. If the result is inconclusive, the call first waits up
// to timeout for ProbeUntilConclusive, which must be running, to resolve it. The call does not wait
// once a probe with the longest timeout has been inconclusive. If the last probe failed for a
// transient reason, the call first probes KVM again.
func (d *AccelDetector) WaitForResult(ctx context.Context, timeout time.Duration) AccelProbeResult {
	if d.LatestResult().Passing {
		if err := d.probeAndCache(ctx, quickProbeTimeout); err != nil && ctx.Err() == nil {
			d.log.Warn("cannot test KVM; will retry", "error", err)
		}
	}
	select {
	case d.probeNow <- struct{}{}:
	default:
	}
	timer := time.NewTimer(timeout)
	defer timer.Stop()
	select {
	case <-d.resolved:
	case <-timer.C:
	case <-ctx.Done():
	}
	return d.LatestResult()
}

// ProbeUntilConclusive probes KVM until the result is neither inconclusive nor a transient failure,
// or ctx ends. The probe timeout grows while the result is inconclusive. The backoff between probes
// grows to ten minutes, and is skipped while a caller is waiting for the result.
func (d *AccelDetector) ProbeUntilConclusive(ctx context.Context) {
	const maxBackoff = 10 * time.Minute
	timeout, backoff := quickProbeTimeout, quickProbeTimeout
	for r := d.LatestResult(); r.Pending || r.Passing; r = d.LatestResult() {
		timer := time.NewTimer(backoff)
		select {
		case <-timer.C:
		case <-d.probeNow:
		case <-ctx.Done():
		}
		timer.Stop()
		if ctx.Err() != nil {
			return
		}
		if backoff = min(3*backoff, maxBackoff); r.Pending {
			timeout = min(3*timeout, maxProbeTimeout)
		}
		if err := d.probeAndCache(ctx, timeout); err != nil && ctx.Err() == nil {
			d.log.Warn("cannot test KVM; will retry", "error", err)
		}
	}
}
