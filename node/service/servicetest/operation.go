package servicetest

import (
	"context"
	"sync"
	"testing"

	"vmctl/node/guest"
	"vmctl/node/operation"
)

// BeginOperation runs a command of the given kind that does nothing until end is called or the test ends. Whatever the test has
// stored of the operation stays stored.
func BeginOperation(t testing.TB, g *guest.Guest, kind operation.Kind) (_ *guest.Operation, end func()) {
	t.Helper()
	admitted := make(chan *guest.Operation)
	released := make(chan struct{})
	result := make(chan error, 1)
	go func() {
		result <- g.Do(t.Context(), guest.Command{Kind: kind, Attempt: "use"}, func(_ context.Context, op *guest.Operation) error {
			op.SetEnding(operation.Keep)
			admitted <- op
			<-released
			return nil
		})
	}()

	var op *guest.Operation
	select {
	case op = <-admitted:
	case err := <-result:
		t.Fatal(err)
	}

	end = sync.OnceFunc(func() {
		close(released)
		<-result
	})
	t.Cleanup(end)
	return op, end
}
