package engine

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/bench/testbed"
	"vmctl/packaging/lab"
	"vmctl/packaging/lab/native"
	"vmctl/vm/wait"
)

const (
	serverDisk   = 16 * miB
	replyTimeout = 10 * time.Second
)

// server is a guest that answers requests.
type server struct {
	*native.Managed
	address net.HardwareAddr
}

// measureCommits has one client commit in turn, and another ask a second guest meanwhile.
func (s *site) measureCommits(ctx context.Context) error {
	client, err := native.NewRequester(s.Lab)
	if err != nil {
		return err
	}
	defer client.Close()

	servers, err := s.startServers(ctx, "restart", "resume", "resume")
	if err != nil {
		return err
	}
	restart, durable, reader := servers[0], servers[1], servers[2]

	span := scaled(2 * time.Second)
	for range turns {
		peerRate, _, peerErr := commitInTurn(client, restart, span)
		rate, paused, err := commitInTurn(client, durable, span)
		err = errors.Join(peerErr, err, checkSynced(ctx, restart.Managed), checkSynced(ctx, durable.Managed))
		if err != nil {
			return err
		}
		s.compare("one client's commits, durable resume (commits/s)", rate, "restart", peerRate)
		s.record("time for which that guest is paused (%)", 100*paused)

		alone, aloneErr := askSteadily(ctx, client, span, requestStream{reader, native.Ask, 200})
		beside, err := askSteadily(ctx, client, span, requestStream{reader, native.Ask, 200}, requestStream{durable, native.AskToLog, 50},
			requestStream{durable, native.AskToCommit, 50})
		err = errors.Join(aloneErr, err)
		if err != nil {
			return err
		}
		s.compare("median reply of a guest beside another's commits (µs)", 1000*testbed.Median(beside[reader.Name]),
			"itself alone", 1000*testbed.Median(alone[reader.Name]))
	}
	return nil
}

// measureManyCommits has a host full of durable guests, which answer requests and keep a log with fsync.
func (s *site) measureManyCommits(ctx context.Context) error {
	client, err := native.NewRequester(s.Lab)
	if err != nil {
		return err
	}
	defer client.Close()

	servers, err := s.startServers(ctx, slices.Repeat([]string{"resume"}, int(scaled[int64](30)))...)
	if err != nil {
		return err
	}

	for _, fsyncs := range []int{1, 5} {
		var streams []requestStream
		for _, guest := range servers {
			streams = append(streams, requestStream{guest, native.Ask, 20}, requestStream{guest, native.AskToLog, fsyncs})
		}
		delays, err := askSteadily(ctx, client, scaled(8*time.Second), streams...)
		if err != nil {
			return err
		}

		var all []float64
		for _, guest := range servers {
			all = append(all, delays[guest.Name]...)
			err = errors.Join(err, checkSynced(ctx, guest.Managed))
		}
		if err != nil {
			return err
		}
		s.record(fmt.Sprintf("p99 of replies, %d durable guests with %d fsync/s each (ms)", len(servers), fsyncs), testbed.Quantile(all, 0.99))
	}
	return nil
}

// startServers starts a guest for each level. Those with resume are durable.
func (s *site) startServers(ctx context.Context, protections ...string) ([]server, error) {
	var servers []server
	for i, level := range protections {
		address := net.HardwareAddr{0x52, 0x54, 0, 0, 1, byte(i)}
		guest, err := native.Create(ctx, s.Lab, s.kernel, fmt.Sprint("server", i), "--memory", "48M",
			"--disk", fmt.Sprintf("%dM,format=raw", serverDisk/miB), "--nic", "bridge=br0,mac="+address.String())
		if err != nil {
			return nil, err
		}
		err = guest.Cover(ctx, native.Writes{Size: miB, Area: serverDisk, Depth: 1})
		if err != nil {
			return nil, err
		}
		err = errors.Join(guest.Serve(ctx, serverDisk), protect(ctx, guest, level))
		if err != nil {
			return nil, err
		}
		_, err = guest.Await(ctx, isDurableIfWanted)
		if err != nil {
			return nil, err
		}
		servers = append(servers, server{guest, address})
	}
	return servers, s.syncDrives(ctx)
}

func isDurableIfWanted(view api.VM) error {
	if view.Protection.Durable != view.Protection.DurableInForce {
		return fmt.Errorf("%s is not durable yet", view.Name)
	}
	return lab.ReplicaSynced(view)
}

// commitInTurn returns the commits per second, and the share of the time for which the guest was paused.
func commitInTurn(client *native.Requester, guest server, span time.Duration) (rate, paused float64, _ error) {
	first, err := native.ReadCounters(guest.RAMFile)
	if err != nil {
		return 0, 0, err
	}

	began := time.Now()
	var commits uint32
	for ; time.Since(began) < span; commits++ {
		err := client.Send(guest.address, native.AskToCommit, commits)
		if err != nil {
			return 0, 0, err
		}
		_, err = client.Receive(time.Now().Add(replyTimeout))
		if err != nil {
			return 0, 0, fmt.Errorf("wait for a commit of %s: %w", guest.Name, err)
		}
	}
	took := time.Since(began).Seconds()

	last, err := native.ReadCounters(guest.RAMFile)
	ran := float64(last.Microseconds-first.Microseconds) / 1e6
	return float64(commits) / took, max(0, 1-ran/took), err
}

// requestStream is a client that does not wait for its replies.
type requestStream struct {
	guest     server
	wish      native.Wish
	perSecond int
}

type sentRequest struct {
	guest string
	at    time.Time
}

// askSteadily returns the delays of each guest's replies, in milliseconds. A missing reply is an error.
func askSteadily(ctx context.Context, client *native.Requester, span time.Duration, streams ...requestStream) (map[string][]float64, error) {
	var mu sync.Mutex
	var sent []sentRequest
	var senders sync.WaitGroup
	defer senders.Wait()

	expected := 0
	began := time.Now()
	for i, stream := range streams {
		count := int(span.Seconds() * float64(stream.perSecond))
		if stream.wish != native.AskToLog {
			expected += count
		}
		interval := time.Second / time.Duration(stream.perSecond)
		first := began.Add(interval * time.Duration(i) / time.Duration(len(streams)))
		senders.Go(func() {
			for n := range count {
				wait.Sleep(ctx, time.Until(first.Add(time.Duration(n)*interval)))
				mu.Lock()
				number := uint32(len(sent))
				sent = append(sent, sentRequest{stream.guest.Name, time.Now()})
				mu.Unlock()
				_ = client.Send(stream.guest.address, stream.wish, number) // its reply will be missed
			}
		})
	}

	delays := map[string][]float64{}
	for range expected {
		number, err := client.Receive(time.Now().Add(replyTimeout))
		if err != nil {
			return nil, fmt.Errorf("wait for a reply: %w", err)
		}
		mu.Lock()
		request := sent[number]
		mu.Unlock()
		delays[request.guest] = append(delays[request.guest], time.Since(request.at).Seconds()*1000)
	}
	return delays, nil
}
