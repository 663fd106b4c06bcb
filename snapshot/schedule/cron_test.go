package schedule

import (
	"strings"
	"testing"
)

// TestCron checks that a cron expression is rejected with its calendar equivalent in the error.
func TestCron(t *testing.T) {
	for text, want := range map[string]string{
		"0 2 * * *": "02:00", "*/15 * * * *": "*:*/15", "30 8-18/2 * * 1-5": "Mon..Fri 08..18/2:30", "0 3 1 * *": "*-*-01 03:00",
		"5 4 * * sun,3": "Sun,Wed 04:05", "0 0 1 1,7 *": "*-01,07-01 00:00", "0 22 * * 0": "Sun 22:00", "0 22 * * 7": "Sun 22:00",
		"0 2 1 * 1": "", "0 25 * * *": "", "0 2 * *": "", "0 2 * * x": "",
	} {
		_, err := ParseCalendar(text)
		if err == nil {
			t.Errorf("%q was accepted as a schedule", text)
			continue
		}
		if want == "" {
			if strings.Contains(err.Error(), "cron") || !strings.Contains(err.Error(), syntaxHelp) {
				t.Errorf("%q: %v", text, err)
			}
			continue
		}
		if !strings.HasSuffix(err.Error(), "the same is \""+want+"\"") {
			t.Errorf("%q: %v", text, err)
		}
		if _, err := ParseCalendar(want); err != nil {
			t.Errorf("%q: %v", text, err)
		}
	}
}
