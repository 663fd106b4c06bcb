package demo

import (
	"context"
	"testing"
	"time"

	"vmctl/store/bubbletest"
)

func TestAwaitOutlastsASuspension(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		c := &Cluster{A: &Host{workspace: &workspace{}}, B: &Host{workspace: &workspace{}}, Witness: &Host{}}
		continued := time.Now().Add(time.Hour)
		err := c.await(t.Context(), "the failover", stepTimeout, func(ctx context.Context) error {
			time.Sleep(time.Until(continued))
			return ctx.Err()
		})
		check(t, err)

		err = c.await(t.Context(), "the failover", stepTimeout, func(context.Context) error { return context.Canceled })
		expectError(t, "a lasting obstacle", err, "waited 2m")
	})
}
