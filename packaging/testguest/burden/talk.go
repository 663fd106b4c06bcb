package main

import (
	"errors"
	"net"
	"time"
)

// talk sends so many datagrams a second to an address, until the guest ends.
func talk(to string, rate int) error {
	addr, err := net.ResolveUDPAddr("udp4", to)
	if err != nil || rate <= 0 {
		return errors.Join(errors.New("talk needs an address and a rate"), err)
	}
	conn, err := net.ListenUDP("udp4", nil) // one that is connected fails where nobody listens
	if err != nil {
		return err
	}
	go func() {
		for range time.Tick(time.Second / time.Duration(rate)) {
			_, _ = conn.WriteToUDP([]byte("here"), addr)
		}
	}()
	return nil
}
