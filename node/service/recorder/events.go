package recorder

import (
	"context"
	"errors"
	"fmt"
	"strconv"

	"vmctl/node/api"
	"vmctl/node/audit"
	"vmctl/node/availability"
	"vmctl/node/events"
	"vmctl/node/history"
	"vmctl/node/peerapi"
	"vmctl/vm/wait"
)

// ownEvents names this node's event log as a source. No node has such a name.
const ownEvents = "/events"

// followOwnEvents takes the entries from this node's event log, also from what an earlier agent has left there.
func (s *Service) followOwnEvents(ctx context.Context, archive *history.Archive) {
	after := s.ownEventsRead(archive)
	for ctx.Err() == nil {
		stored := s.Journal.NextWrite()
		page, err := s.Journal.EventsAfter(after)
		if err == nil {
			err = s.keep(archive, ownEvents, page)
		}

		switch {
		case err != nil:
			s.noteWrite(err)
			wait.Sleep(ctx, retryDelay)
		case len(page) > 0:
			after = page[len(page)-1].Sequence
		default:
			select {
			case <-stored:
			case <-ctx.Done():
			}
		}
	}
}

// ownEventsRead returns 0 if the event log is not the one that was read last, because the database was replaced.
func (s *Service) ownEventsRead(archive *history.Archive) uint64 {
	read := archive.CursorOf(ownEvents)
	page, _ := s.Journal.EventsAfter(max(read.Position, 1) - 1)
	if len(page) == 0 || (page[0].Sequence == read.Position && cursorAt(page[0]) != read) {
		return 0
	}
	return read.Position
}

func cursorAt(e api.Event) history.Cursor {
	return history.Cursor{Log: strconv.FormatInt(e.Time.UnixMilli(), 10), Position: e.Sequence}
}

// fetchEventsOf follows the event log of a node that keeps no history.
func (s *Service) fetchEventsOf(ctx context.Context, archive *history.Archive, node string) error {
	log := fmt.Sprintf("%s/%d", node, s.Peers.InstallationOf(node))
	peer := peerapi.Client(s.Peers, node)
	defer peer.Close()

	filter := api.EventFilter{After: archive.CursorOf(log).Position}
	var past []api.Event
	err := peer.Events(ctx, filter, func(e api.Event) error {
		past = append(past, e)
		filter.After = e.Sequence
		return nil
	})
	err = errors.Join(err, s.keep(archive, log, past))
	if err != nil {
		return err
	}

	filter.Follow = true
	return peer.Events(ctx, filter, func(e api.Event) error { return s.keep(archive, log, []api.Event{e}) })
}

// keep stores what the history needs of an event log's next events.
func (s *Service) keep(archive *history.Archive, log string, list []api.Event) error {
	var entries []history.Entry
	for _, e := range list {
		topic, isAudit := audit.TopicOf(e)
		if isAudit {
			entries = append(entries, history.Entry{Event: history.NewAuditEvent(e, topic)})
		}
		backup := s.backupOf(e)
		if backup != nil {
			entries = append(entries, history.Entry{Backup: backup})
		}
	}

	if len(entries) == 0 {
		return nil
	}
	return archive.AppendFrom(log, cursorAt(list[len(list)-1]), entries)
}

// backupOf returns nil unless an event tells of a backup or a restore test.
func (s *Service) backupOf(e api.Event) *availability.Backup {
	isTest := e.Kind == "backup-tested"
	if !isTest && e.Kind != "backup-made" {
		return nil
	}

	uuid := e.Detail["uuid"]
	if uuid == "" { // the event has only the name
		g, err := s.Guests.Lookup(e.VM)
		if err != nil || g.State().Record().Created.After(e.Time.Time) {
			return nil
		}
		uuid = g.ID
	}
	return &availability.Backup{Guest: uuid, TimeMS: e.Time.UnixMilli(), IsTest: isTest, HasFailed: e.Severity != events.Info}
}
