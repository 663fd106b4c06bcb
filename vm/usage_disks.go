package vm

import (
	"context"
	"fmt"
	"strings"
	"time"

	"vmctl/vm/qmp"
)

// DiskStats holds the I/O counters of one disk of a guest.
type DiskStats struct {
	ReadBytes, WrittenBytes        int64
	Reads, Writes, Flushes         int64
	ReadTime, WriteTime, FlushTime time.Duration // summed over all requests
	Failed                         int64
}

// DiskStatsSample holds the counters of a guest's disks from one query of QEMU.
type DiskStatsSample struct {
	QueriedAt time.Time
	devices   []string
	stats     []DiskStats
}

// queryDiskStats returns QEMU's I/O counters for the disks with the given device IDs.
func queryDiskStats(ctx context.Context, monitor qmp.Executor, disks []string) ([]DiskStats, error) {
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
		return nil, fmt.Errorf("query QEMU's disk statistics: %w", err)
	}
	stats := make([]DiskStats, len(disks))
	for i, disk := range disks {
		for _, device := range devices {
			if s := device.Stats; strings.Contains("/"+device.Device+"/", "/"+disk+"/") {
				stats[i] = DiskStats{
					ReadBytes: s.ReadBytes, WrittenBytes: s.WrittenBytes, Reads: s.Reads, Writes: s.Writes, Flushes: s.Flushes,
					ReadTime: time.Duration(s.ReadTime), WriteTime: time.Duration(s.WriteTime), FlushTime: time.Duration(s.FlushTime),
					Failed: s.FailedReads + s.FailedWrites + s.FailedFlushes,
				}
			}
		}
	}
	return stats, nil
}
