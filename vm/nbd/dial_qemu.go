package nbd

import (
	"context"
	"time"
)

// QEMU 11.1 lets a client connect while it drains its disks, and then waits in that drain until the client has
// disconnected. Its monitor and a guest that is being paused hang meanwhile.

// firstPingPatience is how long a new connection may hold QEMU up. It doubles with each attempt, for a QEMU that is merely slow.
const firstPingPatience = 100 * time.Millisecond

// Ping returns once QEMU's main loop has run, or QEMU has gone.
type Ping func(context.Context)

// DialQEMU is like Dial for a lasting connection to an export of a guest's QEMU. It connects again if QEMU does not answer ping.
func DialQEMU(ctx context.Context, socketPath, exportName string, ping Ping) (*Client, error) {
	if ping == nil {
		return Dial(ctx, socketPath, exportName)
	}
	return dialOutsideDrain(ctx, ping, func() (*Client, error) { return Dial(ctx, socketPath, exportName) })
}

func dialOutsideDrain(ctx context.Context, ping Ping, dial func() (*Client, error)) (*Client, error) {
	for patience := firstPingPatience; ; patience *= 2 {
		client, err := dial()
		if err != nil {
			return nil, err
		}

		disconnect := time.AfterFunc(patience, func() { _ = client.Close() }) // nothing was written
		ping(ctx)
		if disconnect.Stop() {
			return client, nil
		}
	}
}
