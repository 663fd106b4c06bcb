package usage

import (
	"context"
	"fmt"
	"strings"
	"time"

	"vmctl/vm/qmp"
)

// Guest is what a running guest has taken since it was started on this host.
type Guest struct {
	Process
	Disks []Disk
	Cards []*Card // as the guest sees them; nil: nobody counts, as on a user network
}

// Disk is what a guest has done with a disk.
type Disk struct {
	ReadBytes, WrittenBytes        int64
	Reads, Writes, Flushes         int64
	ReadTime, WriteTime, FlushTime time.Duration // of all together
	Failed                         int64
}

// Guest reads what a guest has taken: the process of its QEMU, the taps of its cards
// among all cards (empty: it has none) and the devices of its disks.
func (s System) Guest(ctx context.Context, monitor qmp.Executor, pid int, cards map[string]Card, taps, disks []string) (g Guest, err error) {
	if g.Process, err = s.Process(pid); err != nil {
		return g, err
	}
	for _, tap := range taps {
		var card *Card
		if counted, ok := cards[tap]; ok {
			counted = counted.Turned()
			card = &counted
		}
		g.Cards = append(g.Cards, card)
	}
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
		return g, fmt.Errorf("ask QEMU what its disks have done: %w", err)
	}
	g.Disks = make([]Disk, len(disks))
	for i, disk := range disks {
		for _, device := range devices {
			if s := device.Stats; strings.Contains("/"+device.Device+"/", "/"+disk+"/") {
				g.Disks[i] = Disk{
					ReadBytes: s.ReadBytes, WrittenBytes: s.WrittenBytes, Reads: s.Reads, Writes: s.Writes, Flushes: s.Flushes,
					ReadTime: time.Duration(s.ReadTime), WriteTime: time.Duration(s.WriteTime), FlushTime: time.Duration(s.FlushTime),
					Failed: s.FailedReads + s.FailedWrites + s.FailedFlushes,
				}
			}
		}
	}
	return g, nil
}
