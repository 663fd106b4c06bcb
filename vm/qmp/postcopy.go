package qmp

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"
)

// EnablePostcopy enables the postcopy-ram capability on a QEMU that waits for an incoming
// migration. It fails if the host's kernel or the RAM's file system does not support post-copy.
func EnablePostcopy(ctx context.Context, c Executor) error {
	type capability struct {
		Capability string `json:"capability"`
		State      bool   `json:"state"`
	}
	return c.Execute(ctx, "migrate-set-capabilities", struct {
		Capabilities []capability `json:"capabilities"`
	}{[]capability{{"postcopy-ram", true}}}, nil)
}

// StartIncomingMigration starts an incoming migration from qemuEnd, one end of a socket pair. QEMU
// also keeps sourceEnd open under the name sourceFDName, so that the connection survives if the
// calling process dies.
func StartIncomingMigration(ctx context.Context, c FDPassingExecutor, qemuEnd, sourceEnd *os.File, sourceFDName string) error {
	type named struct {
		Name string `json:"fdname"`
	}
	if err := c.ExecuteWithFile(ctx, "getfd", named{sourceFDName}, nil, sourceEnd); err != nil {
		return err
	}
	if err := c.ExecuteWithFile(ctx, "getfd", named{incomingName}, nil, qemuEnd); err != nil {
		return err
	}
	return loadError(c.Execute(ctx, "migrate-incoming", struct {
		URI string `json:"uri"`
	}{"fd:" + incomingName}, nil))
}

// AwaitDeviceStateLoaded waits until QEMU has loaded the device state and the guest can be resumed.
func AwaitDeviceStateLoaded(ctx context.Context, c Executor) error {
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

// IsMigrationCompleted reports whether QEMU has received the whole migration stream.
func IsMigrationCompleted(ctx context.Context, c Executor) (bool, error) {
	var migration struct {
		Status string `json:"status"`
	}
	err := c.Execute(ctx, "query-migrate", nil, &migration)
	return migration.Status == "completed", err
}

// CloseFD closes a descriptor that was passed to QEMU with getfd.
func CloseFD(ctx context.Context, c Executor, name string) error {
	return c.Execute(ctx, "closefd", struct {
		Name string `json:"fdname"`
	}{name}, nil)
}

// RAMBlockSizes returns the sizes of QEMU's RAM blocks by name.
func RAMBlockSizes(ctx context.Context, c Executor) (map[string]int64, error) {
	var output string
	err := c.Execute(ctx, "human-monitor-command", map[string]any{"command-line": "info ramblock"}, &output)
	if err != nil {
		return nil, err
	}
	return parseRAMBlocks(output)
}

var errRAMBlocks = errors.New("qmp: cannot parse QEMU's list of RAM blocks")

// parseRAMBlocks parses lines such as "pc.rom 4 KiB 0x0000000000040000 0x0000000000020000
// 0x0000000000020000 0x..".
func parseRAMBlocks(text string) (map[string]int64, error) {
	blocks := map[string]int64{}
	for line := range strings.Lines(text) {
		fields := strings.Fields(line)
		if len(fields) < 6 || !strings.HasPrefix(fields[3], "0x") {
			continue
		}
		size, err := strconv.ParseInt(fields[4], 0, 64)
		if err != nil || fields[1] != "4" || fields[2] != "KiB" {
			return nil, fmt.Errorf("%w: %q", errRAMBlocks, line)
		}
		blocks[fields[0]] = size
	}
	if len(blocks) == 0 {
		return nil, fmt.Errorf("%w: %.100q", errRAMBlocks, text)
	}
	return blocks, nil
}
