package checkpoint

import (
	"cmp"
	"errors"

	"vmctl/snapshot/memory"
	"vmctl/snapshot/replica"
)

func (p *Protector) openMemory() (err error) {
	if p.image, err = memory.Open(p.config.RAM, p.config.RAMSize); err != nil {
		return err
	}
	if p.config.Dirty == nil {
		p.config.Dirty = memory.NewUntrackedLog(p.image.Pages())
	}
	if p.copy, err = memory.NewCopier(p.image, p.config.Dirty); err != nil {
		return err
	}
	counter, err := replica.OpenCounter(p.config.CounterPath)
	if err != nil {
		return err
	}
	p.sender, err = replica.NewSender(replica.SenderConfig{
		Epoch: p.config.Epoch, SpecHash: p.config.SpecHash, Copy: p.copy, Sequencer: counter, Share: p.config.Share, Rate: func() int64 { return p.pace().Rate }, Log: p.config.Log, AckTimeout: cmp.Or(p.config.testAckTimeout, ackTimeout),
	})
	p.lastPrecopy.changed = unknownPages
	return err
}

// Tracking returns how the guest's dirty pages are detected, or the zero value for a guest without
// checkpoints.
func (p *Protector) Tracking() memory.Tracking {
	if p.copy == nil {
		return memory.Tracking{}
	}
	return p.config.Dirty.Tracking()
}

// Buffered returns how many bytes of host memory the dirty-page buffer uses.
func (p *Protector) Buffered() int64 {
	if p.copy == nil {
		return 0
	}
	return p.copy.Buffer().Allocated()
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
