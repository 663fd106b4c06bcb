package api

import (
	"slices"
	"testing"
)

func TestTakeoverPatternsAreRoutes(t *testing.T) {
	for _, pattern := range takeoverPatterns {
		if !slices.ContainsFunc(Routes(), func(r Route) bool { return r.Pattern == pattern }) {
			t.Errorf("%s is not a route", pattern)
		}
	}
}
