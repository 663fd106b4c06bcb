package checkpoint

import (
	"context"
	"errors"
	"time"

	"vmctl/snapshot/memory"
)

// The first checkpoint has all of the guest's memory. It is copied on this host while the link has the
// disks to carry, and sent as it is copied when the link is free.

// foreseenFor is how old a look at the memory may be that saves the first checkpoint its own:
// a guest has hardly changed more by then than a pause copies in a moment.
const foreseenFor = 500 * time.Millisecond

// beginning is a Protector until its first checkpoint.
type beginning struct{ *Protector }

var errDisksDone = errors.New("the link is free")

// Foresee brings over the memory of a guest of which there is no copy yet, while its
// mirrors are made and its disks are compared. What it leaves undone the first checkpoint does.
func (p *Protector) Foresee(ctx context.Context) {
	if err := (beginning{p}).foresee(ctx); err != nil && ctx.Err() == nil && !errors.Is(err, errDisksDone) {
		p.log.Debug("the guest's memory is not copied ahead", "reason", err)
	}
}

func (p beginning) foresee(ctx context.Context) error {
	if err := p.checkRoom(); err != nil || p.shadow == nil {
		return err
	}
	release, err := p.use(ctx)
	if err != nil {
		return err
	}
	defer release()
	if p.shadow.Held() > 0 || p.disksDone.Load() {
		return nil
	}
	began := time.Now()
	err = p.finder.Follow(ctx, func(memory.Range) error {
		if p.disksDone.Load() {
			return errDisksDone
		}
		return nil
	})
	if err == nil {
		p.foreseen = began
	}
	return err
}

// attach ends Foresee, and gives the sender its stream.
func (p beginning) attach(ctx context.Context, stream Stream) error {
	p.disksDone.Store(true)
	release, err := p.use(ctx)
	if err != nil {
		return errors.Join(err, stream.Close())
	}
	defer release()
	p.passes.due = time.Since(p.foreseen) > foreseenFor
	_, err = p.sender.Attach(ctx, stream)
	return err
}

// draft sends the memory of the running guest to a peer that has none of it, and takes that. A guest
// that could not be taken after its draft gets no other: one that has crashed would be sent for ever.
func (p beginning) draft(ctx context.Context, outdated bool) error {
	if p.drafted || !p.sender.Drafts(0) {
		return nil
	}
	most, err := memory.Allocated(p.config.RAM)
	if most = max(most, p.shadow.Held()); err != nil || !p.sender.Drafts(most) {
		return err
	}
	began := time.Now()
	err = p.sender.Draft(ctx, most, outdated, p.finder.Follow)
	p.passes.due, p.drafted = time.Since(began) > foreseenFor, err == nil
	return err
}
