package main

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"
)

// measure runs the parts selected by -parts until the time budget is spent.
func measure(ctx context.Context, b *bench) error {
	for _, part := range []struct {
		name string
		do   func(context.Context) error
	}{{"sizes", b.measureSizes}, {"pauses", b.measurePauses}, {"many", b.measureMany}} {
		if !slices.Contains(strings.Split(*parts, ","), part.name) || time.Since(b.began) > *timeBudget {
			continue
		}
		if err := part.do(ctx); err != nil {
			return fmt.Errorf("%s: %w", part.name, err)
		}
	}
	return nil
}
