package ledger

import (
	"math/rand/v2"
	"testing"
	"time"

	"vmctl/store/bubbletest"
)

const (
	wideDisk  = 8 << 30
	wideLimit = 512 << 20
)

// writeWidely makes writes at the given offsets, and cools the log as the agent does.
func writeWidely(t *testing.T, mayGrow bool, writes int64, offset func(int64) int64) *ActivityLog {
	log, err := newCopy(t).NewActivityLog([]Disk{{"d", wideDisk}}, wideLimit)
	must(t, err)
	t.Cleanup(func() { log.Close() })
	log.SetLimit(wideLimit, mayGrow)
	for i := range writes {
		must(t, log.MarkHot(0, offset(i), 4096))
		hot, limit := log.Size()
		if hot > limit/8*7 {
			log.BeginHotExtentEviction(limit/2, time.Time{})
			must(t, log.EndHotExtentEviction())
		}
	}
	return log
}

func scattered() func(int64) int64 {
	random := rand.New(rand.NewPCG(1, 2))
	return func(int64) int64 { return random.Int64N(wideDisk/4096) * 4096 }
}

func TestLogFollowsALargeWorkingSet(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		log := writeWidely(t, true, 5000, scattered())
		hot, limit := log.Size()
		if log.synced > 250 || hot != wideDisk || limit < hot {
			t.Errorf("5,000 writes took %d syncs, and %d of %d bytes are hot", log.synced, hot, limit)
		}

		stored, err := readActivityLog(log.ledger.logPath(), log.id)
		must(t, err)
		var storedBytes int64
		for span := range stored["d"].ByteRanges(wideDisk) {
			storedBytes += span.Len()
		}
		if storedBytes != hot {
			t.Errorf("the file lists %d of %d hot bytes", storedBytes, hot)
		}

		log.BeginHotExtentEviction(limit/2, time.Now().Add(time.Second))
		must(t, log.EndHotExtentEviction())
		hot, limit = log.Size()
		if hot != 0 || limit != wideLimit {
			t.Errorf("at rest, %d of %d bytes are hot", hot, limit)
		}
	})
}

func TestLogKeepsItsLimit(t *testing.T) {
	for name, log := range map[string]*ActivityLog{
		"the operator has set it":       writeWidely(t, false, 200, scattered()),
		"the guest writes sequentially": writeWidely(t, true, wideDisk/ExtentSize, func(i int64) int64 { return i * ExtentSize }),
	} {
		hot, limit := log.Size()
		if hot > limit || limit != wideLimit {
			t.Errorf("%s: %d of %d bytes are hot", name, hot, limit)
		}
	}
}
