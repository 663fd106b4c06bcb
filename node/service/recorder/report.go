package recorder

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"time"

	"vmctl/node/api"
	"vmctl/node/availability"
	"vmctl/node/history"
)

// reportDelay ends a report at a time up to which every host that works has told of its guests.
const reportDelay = 2 * availability.Resolution

func (s *Service) openArchive() (*history.Archive, error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	switch {
	case s.archive != nil:
		return s.archive, nil
	case s.failure != nil:
		return nil, api.Errorf(api.Failed, "read the site's history on node %s: %v", s.Node, s.failure).WithHint("Each other node has a copy; use --node.")
	}
	return nil, api.Errorf(api.Conflict, "read the site's history on node %s: it is not open yet", s.Node).WithHint("Try again.")
}

// Report implements api.HistoryReporter.
func (s *Service) Report(ctx context.Context, query availability.Query) (availability.Report, error) {
	archive, err := s.openArchive()
	if err != nil {
		return availability.Report{}, err
	}
	latest := time.Now().Add(-reportDelay)
	if query.Until.IsZero() || query.Until.After(latest) {
		query.Until = latest
	}

	// The watches come first, so that the archive has all of their changes.
	facts := availability.Facts{Watches: s.watchesInProgress(), Guests: s.currentGuests()}
	err = archive.ReadSince(ctx, query.Since.Add(-availability.Lookback), func(e history.Entry) error {
		e.AddTo(&facts)
		return nil
	})
	if err != nil {
		return availability.Report{}, err
	}

	report := availability.Compute(facts, query)
	report.Warnings = s.warnings()
	return report, nil
}

func (s *Service) currentGuests() (list []availability.Guest) {
	for _, g := range s.Guests.List() {
		record := g.State().Record()
		if isReported(record.Spec) {
			list = append(list, availability.Guest{UUID: g.ID, Name: record.Spec.Name, Created: record.Created.Unix()})
		}
	}
	return list
}

// warnings name the hosts whose part of the history is not current.
func (s *Service) warnings() (list []string) {
	for _, node := range s.Peers.Names() {
		watch, _ := s.watchOf(node)
		switch {
		case !s.Peers.ProtocolOf(node).KeepsHistory():
			list = append(list, fmt.Sprintf("until node %s is upgraded, it holds no copy of the history, and the time of its guests is unknown", node))
		case watch.ID == 0:
			list = append(list, fmt.Sprintf("node %s does not send its history, so the latest time of its guests is unknown", node))
		}
	}

	_, differing := s.compareClocks(time.Now().Unix())
	for _, node := range differing {
		list = append(list, fmt.Sprintf("the clocks of nodes %s and %s differ, so time may be unknown until you set the wrong one", s.Node, node))
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	if s.failure != nil {
		list = append(list, fmt.Sprintf("node %s does not record at present: %v", s.Node, s.failure))
	}
	return list
}

var errStopIteration = errors.New("no more events are wanted")

// AuditEvents implements api.HistoryReporter.
func (s *Service) AuditEvents(ctx context.Context, filter api.EventFilter) iter.Seq2[api.Event, error] {
	return func(yield func(api.Event, error) bool) {
		archive, err := s.openArchive()
		if err != nil {
			yield(api.Event{}, err)
			return
		}

		guest := s.Guests.IdentityOf(filter.VM)
		isSent := map[api.EventID]bool{} // several hosts may have taken an event from one log
		err = archive.ReadSince(ctx, filter.Since, func(e history.Entry) error {
			if e.Event == nil || e.Event.TimeMS < filter.Since.UnixMilli() {
				return nil
			}
			event := e.Event.Event()
			if filter.VM != "" && !event.IsAbout(filter.VM, guest) {
				return nil
			}

			id := api.IDOfEvent(event)
			if !isSent[id] && !yield(event, nil) {
				return errStopIteration
			}
			isSent[id] = true
			return nil
		})
		if err != nil && !errors.Is(err, errStopIteration) {
			yield(api.Event{}, err)
		}
	}
}
