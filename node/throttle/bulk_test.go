package throttle

import (
	"bytes"
	"context"
	"crypto/rand"
	"io"
	"net"
	"sync"
	"testing"
	"time"

	"vmctl/store/bubbletest"
	"vmctl/vm/wait"
)

func TestCheckpointsPrecedeBackups(t *testing.T) {
	besideCheckpoint(t, gigabit, 0.75, func(ctx context.Context, q *fifo) {
		share := q.transferTo(ctx, "bucket", Bulk)
		if share < 0.08 {
			t.Errorf("the backup got %.2f of the link", share)
		}
	})
}

func TestDiskWritesPrecedeBackups(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), linkTime)
		defer cancel()
		q := &fifo{rate: gigabit}

		var share float64
		var running sync.WaitGroup
		running.Go(func() { share = q.transferTo(ctx, "bucket", Bulk) })
		delay := q.roundTrips(ctx, 4096, 500*time.Microsecond, q.links.NewFlow("a", "b", Bulk, nil).NoteDiskWrite)
		running.Wait()

		if delay > 500*time.Microsecond || share < 0.6 {
			t.Errorf("disk writes wait for %v, and the backup got %.2f of the link", delay, share)
		}
	})
}

func TestSlowLineWithJitterKeepsItsRate(t *testing.T) {
	const rate = gigabit / 25
	besideCheckpoint(t, gigabit, 0.65, func(ctx context.Context, q *fifo) {
		path := PathSample{MinRTT: 30 * time.Millisecond, QueueDelay: 10 * time.Millisecond}
		flow := q.links.NewFlow("a", "site", Bulk, func() PathSample { return path.withoutDistantJitter() })
		for ctx.Err() == nil {
			for range 10 {
				flow.NoteDiskWrite()
			}
			end := flow.BeginTransfer(ctx, piece)
			wait.Sleep(ctx, sendTime(piece, rate))
			path.Delivered += piece
			end()
		}

		share := float64(path.Delivered) / rate / linkTime.Seconds()
		if share < 0.95 {
			t.Errorf("the copy got %.2f of its line", share)
		}
	})
}

func TestPacedConnectionDeliversEverything(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	client, err := net.Dial("tcp", listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	server, err := new(Links).PaceListener(listener).Accept()
	if err != nil {
		t.Fatal(err)
	}

	sent := make([]byte, 4*freeBytes+1)
	_, _ = rand.Read(sent) // never fails
	var sending sync.WaitGroup
	sending.Go(func() {
		defer server.Close()
		n, err := server.Write(sent)
		if n != len(sent) || err != nil {
			t.Errorf("wrote %d bytes: %v", n, err)
		}
	})
	received, err := io.ReadAll(client)
	sending.Wait()

	if err != nil || !bytes.Equal(received, sent) {
		t.Errorf("the %d bytes received are not those sent: %v", len(received), err)
	}
	if server.(*bulkConn).flow.link.bulkAt.IsZero() {
		t.Error("the link has not seen the transfer")
	}
}
