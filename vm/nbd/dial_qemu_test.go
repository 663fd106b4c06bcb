package nbd

import (
	"context"
	"net"
	"testing"

	"vmctl/store/bubbletest"
)

func TestConnectionThatHoldsADrainUpIsReplaced(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		server := NewServer(map[string]Export{"disk": {Device: newAsyncDevice(4096)}}, discardLogger())
		var ended []chan struct{} // one for each connection
		dial := func() (*Client, error) {
			clientEnd, serverEnd := net.Pipe()
			done := make(chan struct{})
			ended = append(ended, done)
			go func() {
				defer close(done)
				_ = server.ServeConn(t.Context(), serverEnd)
			}()
			return Connect(t.Context(), clientEnd, "disk")
		}
		ping := func(context.Context) { <-ended[0] } // the first connection has come during a drain

		client, err := dialOutsideDrain(t.Context(), ping, dial)
		if err != nil {
			t.Fatal(err)
		}
		defer client.Close()

		_, err = client.ReadAt(make([]byte, 512), 0)
		if err != nil || len(ended) != 2 {
			t.Errorf("after %d connections, a read gives %v", len(ended), err)
		}
	})
}
