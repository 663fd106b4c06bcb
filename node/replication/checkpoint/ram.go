package checkpoint

import (
	"cmp"
	"errors"

	"vmctl/node/replication/replica"
	"vmctl/vm/memory"
)

func (p *Protector) openMemory() (err error) {
	if p.image, err = memory.OpenImage(p.config.RAMPath, p.config.RAMSize); err != nil {
		return err
	}
	if p.config.DirtyPageLog == nil {
		p.config.DirtyPageLog = memory.NewAlwaysDirtyLog(p.image.PageCount())
	}
	if p.copy, err = memory.NewCopier(p.image, p.config.DirtyPageLog); err != nil {
		return err
	}
	counter, err := replica.OpenSequenceCounter(p.config.SequenceCounterPath)
	if err != nil {
		return err
	}
	p.sender, err = replica.NewSender(replica.SenderConfig{
		Epoch:            p.config.Epoch,
		SpecHash:         p.config.SpecHash,
		RAMCopier:        p.copy,
		Sequencer:        counter,
		BandwidthArbiter: p.config.BandwidthArbiter,
		Rate:             func() int64 { return p.pace().Rate },
		Log:              p.config.Log,
		AckTimeout:       cmp.Or(p.config.testAckTimeout, ackTimeout),
	})
	p.lastPrecopy.changed = unknownPages
	return err
}

// DirtyPageTracking returns how the guest's dirty pages are detected, or the zero value for a guest
// without checkpoints.
func (p *Protector) DirtyPageTracking() memory.DirtyTrackingStatus {
	if p.copy == nil {
		return memory.DirtyTrackingStatus{}
	}
	return p.config.DirtyPageLog.TrackingStatus()
}

// PageBufferBytes returns how many bytes of host memory the dirty-page buffer uses, without the cache of sent pages.
func (p *Protector) PageBufferBytes() int64 {
	if p.copy == nil {
		return 0
	}
	return p.copy.Buffer().AllocatedBytes()
}

func (p *Protector) closeMemory() (err error) {
	if p.copy != nil {
		err = p.copy.Close()
	}
	if p.image != nil {
		err = errors.Join(err, p.image.Close())
	}
	return err
}
