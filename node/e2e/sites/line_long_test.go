//go:build long

package sites

import (
	"net"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/packaging/lab"
)

// line is a TCP proxy on the lab's switch, which stands for the line between the sites.
type line struct {
	namespace, target string
	listener          net.Listener
	bytes             atomic.Int64 // in both directions
	relays            sync.WaitGroup

	mu     sync.Mutex
	shape  shape
	freeAt [2]time.Time // by direction, when the line has sent what it has taken
	conns  []net.Conn
}

type shape struct {
	isDown         bool
	bytesPerSecond int
	delay          time.Duration // one way
}

func newLine(l *lab.Lab, target string) (*line, error) {
	p := &line{namespace: l.SwitchNetNamespace(), target: target}
	err := lab.RunInNetNamespace(p.namespace, func() (err error) {
		p.listener, err = net.Listen("tcp", lab.SwitchAddr+":0")
		return err
	})
	if err != nil {
		return nil, err
	}
	p.relays.Go(func() {
		for conn, err := p.listener.Accept(); err == nil; conn, err = p.listener.Accept() {
			p.relays.Go(func() { p.relay(conn) })
		}
	})
	return p, nil
}

func (p *line) close() {
	p.listener.Close()
	p.set(shape{isDown: true})
	p.relays.Wait()
}

// set changes the line, and cuts its connections. What is on its way is lost.
func (p *line) set(s shape) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, conn := range p.conns {
		conn.Close()
	}
	p.shape, p.conns = s, nil
}

func (p *line) relay(near net.Conn) {
	defer near.Close()
	var far net.Conn
	if lab.RunInNetNamespace(p.namespace, func() (err error) { far, err = net.DialTimeout("tcp", p.target, 3*time.Second); return err }) != nil {
		return
	}
	defer far.Close()
	p.mu.Lock()
	s := p.shape
	p.conns = append(p.conns, near, far)
	p.mu.Unlock()
	if s.isDown {
		return
	}
	time.Sleep(2 * s.delay) // TCP's handshake
	var directions sync.WaitGroup
	directions.Go(func() { p.carry(far, near, s, 0) })
	p.carry(near, far, s, 1)
	directions.Wait()
}

func (p *line) carry(to, from net.Conn, s shape, direction int) {
	type packet struct {
		data []byte
		due  time.Time
	}
	onItsWay, size := make(chan packet, 256), 64<<10
	if s.bytesPerSecond > 0 {
		size = 4 << 10
	}
	var delivery sync.WaitGroup
	delivery.Go(func() {
		defer to.Close()
		for next := range onItsWay {
			time.Sleep(time.Until(next.due))
			if _, err := to.Write(next.data); err != nil {
				from.Close()
			}
		}
	})
	for {
		data := make([]byte, size)
		n, err := from.Read(data)
		if err != nil {
			break
		}
		if p.bytes.Add(int64(n)); s.bytesPerSecond > 0 {
			time.Sleep(time.Until(p.reserve(direction, time.Duration(n)*time.Second/time.Duration(s.bytesPerSecond))))
		}
		onItsWay <- packet{data[:n], time.Now().Add(s.delay)}
	}
	close(onItsWay)
	delivery.Wait()
}

// reserve returns when the line has sent a packet that takes some time.
func (p *line) reserve(direction int, takes time.Duration) time.Time {
	p.mu.Lock()
	defer p.mu.Unlock()
	if earliest := time.Now().Add(-takes); p.freeAt[direction].Before(earliest) { // makes up for a late wake-up
		p.freeAt[direction] = earliest
	}
	p.freeAt[direction] = p.freeAt[direction].Add(takes)
	return p.freeAt[direction]
}
