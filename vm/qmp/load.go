package qmp

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"time"
)

const (
	// maxStateSize limits the size of a device state. A typical state is 130 KB, or 20 MB with
	// video memory.
	maxStateSize = 256 << 20
	// loadPollInterval is how often to check whether a load has finished. By default QEMU sends no
	// event for that.
	loadPollInterval = time.Millisecond

	incomingName = "vmctl-incoming"
)

// LoadDeviceState loads a saved device state into a QEMU that was started with the same options
// plus "-incoming defer -S". It returns once the guest can be resumed with Cont. All of deviceState
// is read before any command is sent.
//
// A QEMU that fails to load the state is unusable. QEMU 7.2 exits (ErrClosed), and newer versions
// may stay in the "inmigrate" state.
func LoadDeviceState(ctx context.Context, c FDPassingExecutor, deviceState io.Reader) error {
	state, err := io.ReadAll(io.LimitReader(deviceState, maxStateSize+1))
	switch {
	case err != nil:
		return fmt.Errorf("qmp: read the device state to load: %w", err)
	case len(state) > maxStateSize:
		return fmt.Errorf("qmp: the device state is larger than %d MiB: %w", maxStateSize>>20, ErrNotDeviceState)
	}
	if err := checkState(state); err != nil {
		return fmt.Errorf("qmp: the device state to load: %w", err)
	}
	r, w, err := os.Pipe()
	if err != nil {
		return fmt.Errorf("qmp: pipe for the device state: %w", err)
	}
	defer r.Close()

	// The writer goroutine must not outlive this call. Closing the pipe unblocks it.
	written := make(chan error, 1)
	go func() {
		_, err := w.Write(state)
		_ = w.Close()
		written <- err
	}()
	err = load(ctx, c, r)
	_, _ = r.Close(), w.Close()
	if writeErr := <-written; err == nil && writeErr != nil {
		// QEMU stops reading at the end of the state, so a write error means that the input had
		// trailing bytes.
		err = fmt.Errorf("qmp: QEMU did not take the whole device state: %w", writeErr)
	}
	return err
}

func load(ctx context.Context, c FDPassingExecutor, r *os.File) error {
	name := struct {
		Name string `json:"fdname"`
	}{incomingName}
	if err := c.ExecuteWithFile(ctx, "getfd", name, nil, r); err != nil {
		return err
	}
	err := c.Execute(ctx, "migrate-incoming", struct {
		URI string `json:"uri"`
	}{"fd:" + incomingName}, nil)
	if err != nil {
		_ = c.Execute(ctx, "closefd", name, nil)
		return loadError(err)
	}
	tick := time.NewTicker(loadPollInterval)
	defer tick.Stop()
	for {
		done, err := isLoaded(ctx, c)
		if done || err != nil {
			return loadError(err)
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return fmt.Errorf("qmp: QEMU was still loading the device state: %w", ctx.Err())
		}
	}
}

// isLoaded reports whether the load has finished. If the load failed, the error includes QEMU's
// reason.
func isLoaded(ctx context.Context, c Executor) (bool, error) {
	status, err := QueryStatus(ctx, c)
	if err != nil {
		return false, err
	}
	switch status.Status {
	case StatePaused, StateRunning:
		return true, nil
	case StateInMigrate:
	default:
		return false, fmt.Errorf("QEMU is in the unexpected run state %q", status.Status)
	}
	var migration struct {
		Status string `json:"status"`
		Error  string `json:"error-desc"`
	}
	if err := c.Execute(ctx, "query-migrate", nil, &migration); err != nil {
		return false, err
	}
	if migration.Status == "failed" {
		return false, fmt.Errorf("QEMU could not load it: %s", migration.Error)
	}
	return false, nil
}

func loadError(err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, ErrClosed):
		return fmt.Errorf("qmp: QEMU ended while it loaded the device state; its standard error says why, "+
			"most often different options on the two hosts: %w", err)
	}
	return fmt.Errorf("qmp: load the device state: %w", err)
}
