package vm

import (
	"context"
	"fmt"
	"strings"
	"time"

	"vmctl/vm/qmp"
)

// UsageDisk is what a guest has done with a disk.
type UsageDisk struct {
	ReadBytes, WrittenBytes        int64
	Reads, Writes, Flushes         int64
	ReadTime, WriteTime, FlushTime time.Duration // of all together
	Failed                         int64
}

// UsageDisks is what QEMU has said of a guest's disks.
type UsageDisks struct {
	Asked   time.Time
	devices []string
	done    []UsageDisk
}

// askDisks asks QEMU what these devices have done.
func askDisks(ctx context.Context, monitor qmp.Executor, disks []string) ([]UsageDisk, error) {
	var devices []struct {
		Device string `json:"qdev"`
		Stats  struct {
			ReadBytes     int64 `json:"rd_bytes"`
			WrittenBytes  int64 `json:"wr_bytes"`
			Reads         int64 `json:"rd_operations"`
			Writes        int64 `json:"wr_operations"`
			Flushes       int64 `json:"flush_operations"`
			ReadTime      int64 `json:"rd_total_time_ns"`
			WriteTime     int64 `json:"wr_total_time_ns"`
			FlushTime     int64 `json:"flush_total_time_ns"`
			FailedReads   int64 `json:"failed_rd_operations"`
			FailedWrites  int64 `json:"failed_wr_operations"`
			FailedFlushes int64 `json:"failed_flush_operations"`
		} `json:"stats"`
	}
	if err := monitor.Execute(ctx, "query-blockstats", nil, &devices); err != nil {
		return nil, fmt.Errorf("ask QEMU what its disks have done: %w", err)
	}
	done := make([]UsageDisk, len(disks))
	for i, disk := range disks {
		for _, device := range devices {
			if s := device.Stats; strings.Contains("/"+device.Device+"/", "/"+disk+"/") {
				done[i] = UsageDisk{
					ReadBytes: s.ReadBytes, WrittenBytes: s.WrittenBytes, Reads: s.Reads, Writes: s.Writes, Flushes: s.Flushes,
					ReadTime: time.Duration(s.ReadTime), WriteTime: time.Duration(s.WriteTime), FlushTime: time.Duration(s.FlushTime),
					Failed: s.FailedReads + s.FailedWrites + s.FailedFlushes,
				}
			}
		}
	}
	return done, nil
}
