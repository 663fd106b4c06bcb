package status_test

import (
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/service/agenttest"
)

// A host of 0.5.0 has not converted the events that earlier releases have left in its log.
func TestFailoversInAnUnconvertedLog(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		s.B.Journal.Record(events.Info, "decision", "db", "switched over from a at epoch 2", "verdict", "took-over")
		s.B.Journal.Record(events.Info, "decision", "web", "took over from a: w granted epoch 2", "verdict", "took-over")
		time.Sleep(time.Second)

		list, err := s.A.Client.Failovers(t.Context(), time.Time{})
		if err != nil || len(list) != 1 || list[0].VM != "web" || list[0].From != "a" || list[0].Cause != api.CauseFailure {
			t.Errorf("the failovers are %+v: %v", list, err)
		}
	})
}
