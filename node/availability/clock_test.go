package availability

import "testing"

// since gives the last watch the uptime at which it has begun.
func (s *story) since(uptime int64) *story {
	return s.with(func(w *Watch) { w.FromUptime, w.UntilUptime = uptime, uptime+w.Until-w.From })
}

func (s *story) with(change func(*Watch)) *story {
	change(&s.Watches[len(s.Watches)-1])
	return s
}

func TestWrongClocks(t *testing.T) {
	confirmed := func(w *Watch) { w.IsConfirmed = true }
	disputed := func(w *Watch) { w.IsDisputed = true }
	stepped := func(w *Watch) { w.IsEndedByStep = true }
	early := func() *story { return new(story).watch("a", "1", 0, 2).since(100).sees(0, 1, Unprotected) }

	for name, c := range map[string]struct {
		story *story
		want  string
	}{
		"the agent has hung":                  {early().watch("a", "1", 10, 12).since(110).sees(10, 1, Protected), "uu????????##"},
		"the clock was set":                   {early().watch("a", "1", 10, 12).since(102).sees(10, 1, Protected), "????????uu##"},
		"all hosts had the same wrong time":   {early().with(confirmed).watch("a", "1", 10, 12).since(102).sees(10, 1, Protected), "????????uu##"},
		"it was set wrong":                    {early().watch("a", "1", 10, 12).since(102).with(disputed).sees(10, 1, Protected), "uu??????????"},
		"what followed its step is not known": {early().with(stepped), "????????????"},
		"no other host agrees":                {early().with(disputed), "????????????"},
		"one of two other hosts agrees":       {early().with(disputed).with(confirmed), "uu??????????"},
		"the other host has come to agree": {
			early().with(disputed).watch("a", "1", 10, 12).since(110).with(confirmed).sees(10, 1, Protected), "uu????????##",
		},
	} {
		c.story.Guests = []Guest{{UUID: "id", Name: "web"}}
		if got := picture(c.story.Facts); got != c.want {
			t.Errorf("%s: %q, want %q", name, got, c.want)
		}
	}
}
