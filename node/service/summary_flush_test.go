package service

import (
	"strings"
	"testing"

	"vmctl/node/api"
)

func TestSummaryNamesANodeThatIgnoresFlushes(t *testing.T) {
	guests := []api.VM{{}, {Replica: &api.Replica{Node: "a"}}}
	if text := ignoredFlushesText(guests); text != "" {
		t.Errorf("with current nodes: %q", text)
	}
	if text := ignoredFlushesText(append(guests, api.VM{Replica: &api.Replica{Node: "b", IgnoresFlushes: true}})); !strings.Contains(text, "Until b is upgraded") {
		t.Errorf("with an older node: %q", text)
	}
}
