package native

import (
	"context"
	"encoding/binary"
	"fmt"
	"maps"
	"net"
	"os"
	"slices"
	"sync"

	"vmctl/packaging/lab"
)

// commitPort has its counterpart in guest/kernel.c.
const commitPort = 7199

// Commit makes a guest with a SATA disk and a virtio NIC commit about fifty times a second. Each commit stamps
// the next block of 4 KiB with a FUA write, and is then confirmed in a datagram.
func (g Guest) Commit(ctx context.Context, firstBlock uint32) error {
	return g.send(ctx, order{Kind: commit, Places: firstBlock, Sectors: pageSize / sectorSize})
}

// Client remembers the commits that a guest has confirmed. Its methods are safe for concurrent use.
type Client struct {
	conn      *net.UDPConn
	receiving sync.WaitGroup

	mu        sync.Mutex
	confirmed map[confirmation]bool
}

type confirmation struct{ block, stamp uint32 }

// StartClient starts a Client on the lab's network.
func StartClient(l *lab.Lab) (*Client, error) {
	c := &Client{confirmed: map[confirmation]bool{}}
	err := lab.RunInNetNamespace(l.SwitchNetNamespace(), func() (err error) {
		c.conn, err = net.ListenUDP("udp4", &net.UDPAddr{Port: commitPort})
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("listen for the guest's commits: %w", err)
	}

	c.receiving.Go(c.receive)
	return c, nil
}

func (c *Client) receive() {
	datagram := make([]byte, 8)
	for {
		_, err := c.conn.Read(datagram)
		if err != nil {
			return
		}

		c.mu.Lock()
		c.confirmed[confirmation{binary.LittleEndian.Uint32(datagram), binary.LittleEndian.Uint32(datagram[4:])}] = true
		c.mu.Unlock()
	}
}

// Close stops the client.
func (c *Client) Close() {
	_ = c.conn.Close() // it has sent nothing
	c.receiving.Wait()
}

func (c *Client) confirmations() []confirmation {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Collect(maps.Keys(c.confirmed))
}

// Commits returns the number of confirmed commits, and the highest block among them.
func (c *Client) Commits() (count int, lastBlock uint32) {
	all := c.confirmations()
	for _, one := range all {
		lastBlock = max(lastBlock, one.block)
	}
	return len(all), lastBlock
}

// Lost returns the blocks whose confirmed commits a raw image lacks, in ascending order.
func (c *Client) Lost(image string) (blocks []uint32, _ error) {
	file, err := os.Open(image)
	if err != nil {
		return nil, err
	}
	defer file.Close()

	stamp := make([]byte, 4)
	for _, one := range c.confirmations() {
		_, err := file.ReadAt(stamp, int64(one.block)*pageSize)
		if err != nil {
			return nil, fmt.Errorf("read block %d: %w", one.block, err)
		}
		if binary.LittleEndian.Uint32(stamp) != one.stamp {
			blocks = append(blocks, one.block)
		}
	}
	slices.Sort(blocks)
	return blocks, nil
}
