package offsite

import (
	"context"
	"errors"
	"slices"
	"time"

	"vmctl/node/protocol"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
)

// Outgoing is a point on its way to the other site.
type Outgoing struct {
	Store *snapshot.Store
	Point snapshot.Snapshot
	Age   time.Duration
	Move  *MoveRequest
	// OnProgress, if not nil, is told how many bytes of pages have been sent.
	OnProgress func(bytes int64)
}

// errRefused means that the receiver has replied before the end of the edits.
var errRefused = errors.New("the other site has ended the transfer")

// Send returns nil once the other site has stored a point. It continues where an earlier attempt was cut off.
func (s *Session) Send(ctx context.Context, out Outgoing) error {
	lack := s.CheckBuildsHardware(out.Point.Spec)
	if lack != nil && (out.Move != nil || s.theirProtocol.IsBefore(protocol.Oldest)) {
		return lack
	}

	ctx = repository.WithoutSpares(ctx) // a request for one would wait for this transfer
	manifest, err := out.Store.ManifestOf(ctx, out.Point.Key)
	if err != nil {
		return err
	}
	reply, err := s.call(ctx, message{Kind: kindOffer, Offer: &Offer{manifest, out.Age, out.Move}})
	switch {
	case err != nil:
		return err
	case reply.Demand == nil || reply.Demand.From.Part < 0:
		return s.fail(errors.New("the other site has not said what it needs"))
	case reply.Demand.IsStored:
		return nil
	}
	defer context.AfterFunc(ctx, func() { _ = s.fail(context.Cause(ctx)) })()
	sender := sender{Session: s, Outgoing: out, demand: *reply.Demand}
	for i := sender.From.Part; i < len(manifest.Parts) && err == nil; i++ {
		err = sender.sendPart(ctx, i, manifest.Parts[i])
	}
	if err != nil && !errors.Is(err, errRefused) {
		_ = s.fail(err) // the receiver keeps what it has
		return err
	}
	_, err = s.call(ctx, message{Kind: kindEnd})
	return err
}

type sender struct {
	*Session
	Outgoing
	demand
	sent int64
}

func (s *sender) sendPart(ctx context.Context, index int, part snapshot.Part) error {
	stream, err := s.Store.OpenPart(ctx, s.Point.Key, part.Name)
	if err != nil {
		return err
	}
	from := int64(0)
	if index == s.From.Part {
		from = s.From.Offset
	}
	baseSize, digests := s.describeBase(ctx, index, part.Name)
	return stream.Edits(baseSize, digests, from, func(e repository.Edit) error {
		if len(s.replies) > 0 {
			return errRefused
		}
		if s.sent += int64(len(e.Data)); s.OnProgress != nil {
			s.OnProgress(s.sent)
		}
		return s.write(message{Kind: kindEdit, Part: index, Start: e.Start, Length: e.Len(), Data: e.Data})
	})
}

// describeBase prefers a local snapshot that equals the receiver's part. Otherwise the digests cross the line.
func (s *sender) describeBase(ctx context.Context, index int, name string) (size int64, _ repository.DigestFunc) {
	origin, _ := repository.Snapshot{Parts: s.Origin}.Part(name)
	candidates, _ := s.Store.ListOfGuest(ctx, s.Point.VM) // the other site can still describe the base
	for _, snap := range slices.Backward(candidates) {
		manifest, _ := s.Store.ManifestOf(ctx, snap.Key)
		if part, exists := (repository.Snapshot{Parts: manifest.Parts}).Part(name); exists && snapshot.SameContent(part, origin) {
			if stream, err := s.Store.OpenPart(ctx, snap.Key, name); err == nil {
				return part.Size, stream.Digests
			}
		}
	}
	base, _ := repository.Snapshot{Parts: s.Base}.Part(name)
	return max(0, base.Size), func(level int, indexes []int64) ([][]byte, error) {
		reply, err := s.call(ctx, message{Kind: kindAsk, Part: index, Level: level, Indexes: indexes})
		if reply.Error != nil { // the receiver's failure, which answers the end of the transfer
			s.replies <- reply
			return nil, errRefused
		}
		return reply.Digests, err
	}
}
