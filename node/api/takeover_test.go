package api

import (
	"slices"
	"testing"
)

func TestTakeoverPatternsAreForwardedRoutes(t *testing.T) {
	for _, pattern := range takeoverPatterns {
		if !slices.ContainsFunc(Routes(), func(r Route) bool { return r.Pattern == pattern && r.forwarded }) {
			t.Errorf("%s is not a route that is forwarded to the owner", pattern)
		}
	}
}
