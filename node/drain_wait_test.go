package node

import (
	"context"
	"errors"
	"maps"
	"testing"
	"time"

	"vmctl/node/api"
)

// TestPollMigratedGuests checks that a guest is polled until it runs on the peer, and that guests
// that do not run are reported.
func TestPollMigratedGuests(t *testing.T) {
	asked := map[string]int{}
	ask := func(ctx context.Context, name string) (api.VM, error) {
		asked[name]++
		v := api.VM{Name: name, Owner: "b", Node: "b", Run: true, State: "stopped"}
		switch {
		case name == "off":
			v.Run = false
		case name == "web" && asked[name] == 1:
			return api.VM{}, errors.New("it is not known there yet")
		case name == "web" && asked[name] > 2:
			v.State = "running"
		}
		return v, ctx.Err()
	}
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
	defer cancel()
	got := pollMigratedGuests(ctx, []string{"web", "off", "slow"}, ask)
	if want := map[string]string{"off": api.MovedStopped, "slow": api.MovedStarting}; !maps.Equal(got, want) || asked["web"] != 3 {
		t.Errorf("got %v after the polls %v, want %v", got, asked, want)
	}
}
