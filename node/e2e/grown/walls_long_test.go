//go:build long

package grown

import (
	"bufio"
	"fmt"
	"net"
	"os/exec"
	"strconv"
	"strings"
	"testing"
	"time"

	"vmctl/packaging/lab"
	"vmctl/vm/specs"
)

// clinic is a database that only the switch may reach, and a camera that probes it without pause.
type clinic struct {
	*cluster
	database, camera *lab.SerialShellGuest
	client           net.Conn
	callback         net.Conn // which the database has opened, so that no rule allows what it receives
}

func TestCameraNeverReachesTheDatabase(t *testing.T) {
	c := newClinic(t)
	c.expectWall()

	c.run(c.A, "migrate "+lab.GuestName+" --to b")
	c.database.Host = c.B
	c.expectWall()

	c.must(c.B.KillAgent())
	c.must(c.B.StartAgent(t.Context()))
	c.expectWall()

	c.runSoon(c.B, "vm set "+lab.GuestName+" --allow-in tcp:5432@"+lab.SwitchAddr+" --allow-in icmp@192.0.2.1")
	_, err := c.B.WaitForGuestState(t.Context(), patience, lab.StandbyQEMUReady)
	c.must(err)
	c.run(c.B, "snapshot create "+lab.GuestName+" before")
	c.waitProtected()
	c.powerCut(c.B)
	c.database.Host = c.A
	_, err = c.A.WaitForGuestState(t.Context(), patience, lab.GuestInState("running"))
	c.must(err)
	c.expectWall()

	c.powerOn(c.B)
	c.client, c.callback = nil, nil
	c.runSoon(c.A, "snapshot restore "+lab.GuestName+" before")
	c.expectWall()

	// What another program removes comes back, including the buffer of the guest's output.
	c.must(lab.RunInNetNamespace(c.A.NetNamespace(), func() error {
		return exec.Command("tc", "qdisc", "del", "dev", specs.BridgeTapName(c.database.UUID, 0), "clsact").Run()
	}))
	c.expectOutput(c.A, "events", "filter-restored")
	c.connect()
	c.query(c.client)

	c.runSoon(c.A, "vm set "+lab.GuestName+" --allow-in icmp")
	c.must(c.database.WaitForOutput(t.Context(), `awk '$1 == "Icmp:" && $2 ~ /^[0-9]/ {print ($2 > 100)}' /proc/net/snmp`, "1"))
}

func newClinic(t *testing.T) *clinic {
	c := &clinic{cluster: newCluster(t, 3)}
	c.guests = 2
	var err error
	c.database, err = lab.StartSerialShellGuest(t.Context(), c.A, lab.GuestName, lab.GuestAddr, files,
		"--nic", "bridge=br0", "--protection", "ft", "--replica-on", "b", "--allow-in", "tcp:5432@"+lab.SwitchAddr)
	c.must(err)
	c.run(c.A, "vm set "+lab.GuestName+" --replica-on=")
	cameraAddr := lab.GuestAddr[:strings.LastIndex(lab.GuestAddr, ".")] + ".77"
	c.camera, err = lab.StartSerialShellGuest(t.Context(), c.Node("c"), "camera", cameraAddr, files, "--nic", "bridge=br0", "--protection", "restart")
	c.must(err)

	c.shell(c.database, "(nc -ll -p 5432 -e cat &)")
	c.shell(c.camera, "(ping -q -i 0.01 "+lab.GuestAddr+" >/dev/null &); (while :; do nc -w 1 "+lab.GuestAddr+" 5432; done >/dev/null 2>&1 </dev/null &)")
	c.waitProtected()
	c.connect()
	c.awaitCallback()
	return c
}

func (c *clinic) awaitCallback() {
	var listener *net.TCPListener
	c.must(lab.RunInNetNamespace(c.SwitchNetNamespace(), func() (err error) {
		listener, err = net.ListenTCP("tcp4", &net.TCPAddr{IP: net.ParseIP(lab.SwitchAddr), Port: 5433})
		return err
	}))
	defer listener.Close()
	c.must(listener.SetDeadline(time.Now().Add(patience)))

	c.shell(c.database, "(nc "+lab.SwitchAddr+" 5433 -e cat &)")
	callback, err := listener.Accept()
	c.must(err)
	c.callback = callback
	c.t.Cleanup(func() { _ = callback.Close() })
}

func (c *clinic) shell(guest *lab.SerialShellGuest, command string) string {
	output, err := guest.Run(c.t.Context(), command)
	c.must(err)
	return output
}

func (c *clinic) connect() {
	c.must(lab.RunInNetNamespace(c.SwitchNetNamespace(), func() (err error) {
		c.client, err = net.DialTimeout("tcp", lab.GuestAddr+":5432", patience)
		return err
	}))
	client := c.client
	c.t.Cleanup(func() { _ = client.Close() })
}

func (c *clinic) query(conn net.Conn) {
	c.must(conn.SetDeadline(time.Now().Add(patience)))
	_, err := fmt.Fprintln(conn, "select")
	c.must(err)
	_, err = bufio.NewReader(conn).ReadString('\n')
	c.must(err)
}

// expectWall lets the camera send more probes, and checks that the database has only ever heard from its one client.
func (c *clinic) expectWall() {
	c.t.Helper()
	if c.client != nil {
		c.query(c.client)
		c.query(c.callback)
	}

	sent := func() int {
		count, err := strconv.Atoi(c.shell(c.camera, "cat /sys/class/net/eth0/statistics/tx_packets"))
		c.must(err)
		return count
	}
	before := sent()
	c.eventually(func() error {
		if now := sent(); now < before+100 {
			return fmt.Errorf("the camera has sent only %d frames", now-before)
		}
		return nil
	})

	const counters = `awk '$2 ~ /^[0-9]/ && $1 == "Icmp:" {print $2} $2 ~ /^[0-9]/ && $1 == "Tcp:" {print $7}' /proc/net/snmp`
	if got := c.shell(c.database, counters); got != "0 1" {
		c.t.Fatalf("the database's counts of ICMP messages and accepted connections are %q", got)
	}
}
