package nbd

import (
	"log/slog"
	"net"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"

	"vmctl/store/bubbletest"
)

type refusingDevice struct{ *memDevice }

func (refusingDevice) StartWrite(_ []byte, _ int64, done func(error)) { done(syscall.EPERM) }

const mergedWrites = 8

// expectMergedReplies sends writes in one piece over a pipe, where one read returns at most one write.
func expectMergedReplies(t *testing.T, export Export, complete func(*Server)) {
	server := NewServer(map[string]Export{"d": export}, slog.New(slog.DiscardHandler))
	near, far := net.Pipe()
	var running sync.WaitGroup
	defer running.Wait()
	defer near.Close()
	running.Go(func() { _ = transmit(far, server.exports["d"], extensions{}) })

	var requests []byte
	for handle := range uint64(mergedWrites) {
		requests = request{kind: cmdWrite, handle: handle, length: 512}.append(requests)
		requests = append(requests, pattern(512, 1)...)
	}
	if _, err := near.Write(requests); err != nil {
		t.Fatal(err)
	}
	synctest.Wait()
	running.Go(func() { complete(server) })

	n, err := near.Read(make([]byte, 4096))
	if n != mergedWrites*16 || err != nil {
		t.Errorf("the first write has %d bytes of replies (%v)", n, err)
	}
}

func TestRequestsThatArriveTogetherShareAReply(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		device := refusingDevice{&memDevice{bytes: make([]byte, 512)}}
		expectMergedReplies(t, Export{Device: device, MergeReplies: true}, func(*Server) {})
	})
}

func TestWritesThatCompleteTogetherShareAReply(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		device := newAsyncDevice(512)
		expectMergedReplies(t, Export{Device: device, Exclusive: true}, func(s *Server) {
			s.MergeReplies(func() {
				for range mergedWrites {
					write := <-device.started
					write.done(nil)
				}
			})
		})
	})
}
