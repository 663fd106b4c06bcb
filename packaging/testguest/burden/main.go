package main

import (
	"bufio"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/packaging/testguest/work"
)

func main() {
	if err := run(); err != nil {
		fmt.Println("burden:", err)
		os.Exit(1)
	}
}

// loadResult is the JSON response to a load request.
type loadResult struct {
	Took []float64 `json:"took"` // latency of each operation in microseconds, by the guest's clock
}

func run() error {
	b := &generator{}
	mux := http.NewServeMux()
	mux.HandleFunc("/", func(w http.ResponseWriter, _ *http.Request) { respond(w, loadResult{}, nil) })
	mux.HandleFunc("/write", func(w http.ResponseWriter, r *http.Request) {
		result, err := b.write(intParam(r, "size"), intParam(r, "depth"), r.FormValue("random") == "true", durationParam(r))
		respond(w, result, err)
	})
	mux.HandleFunc("/sqlite", func(w http.ResponseWriter, r *http.Request) {
		result, err := b.transactions(durationParam(r))
		respond(w, result, err)
	})
	mux.HandleFunc("/dirty", func(w http.ResponseWriter, r *http.Request) {
		respond(w, loadResult{}, b.dirty(intParam(r, "memory"), dirtyConfig{intParam(r, "rate"), intParam(r, "together")}))
	})
	mux.HandleFunc("/talk", func(w http.ResponseWriter, r *http.Request) {
		respond(w, loadResult{}, startDatagrams(r.FormValue("to"), intParam(r, "rate")))
	})
	mux.HandleFunc("/poweroff", func(w http.ResponseWriter, _ *http.Request) { _ = unix.Reboot(unix.LINUX_REBOOT_CMD_POWER_OFF) })
	return http.ListenAndServe(":80", mux)
}

// generator holds the state that persists between requests.
type generator struct {
	sqlite *sqlite
	writer *dirtier
}

// intParam returns a query parameter as an integer, or 0 if it is not a number.
func intParam(r *http.Request, name string) int {
	n, _ := strconv.Atoi(r.FormValue(name))
	return n
}

func durationParam(r *http.Request) time.Duration {
	s, _ := strconv.ParseFloat(r.FormValue("seconds"), 64)
	return time.Duration(s * float64(time.Second))
}

func respond(w http.ResponseWriter, result loadResult, err error) {
	if err != nil {
		fmt.Println("burden:", err)
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(result)
}

// startDatagrams starts sending rate datagrams per second to an address, until the guest shuts
// down.
func startDatagrams(to string, rate int) error {
	addr, err := net.ResolveUDPAddr("udp4", to)
	if err != nil || rate <= 0 {
		return errors.Join(errors.New("talk needs an address and a rate"), err)
	}
	conn, err := net.ListenUDP("udp4", nil) // a connected socket would fail if nothing listens there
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

// dirtier rewrites memory pages with a large stride, so that no page is written again for a long
// time.
type dirtier struct {
	memory  []byte
	configs chan dirtyConfig
}

// dirtyConfig sets the rate and pattern of memory writes.
type dirtyConfig struct {
	rate      int // bytes per second
	runLength int // contiguous pages per run
}

// dirty sets the rate and pattern at which memory is dirtied from now on. memory is the size in
// bytes of the buffer to dirty. Only the first call uses it, to allocate and fill the buffer.
func (b *generator) dirty(memory int, o dirtyConfig) error {
	if b.writer == nil {
		b.writer = &dirtier{memory: work.PageAlignedBuffer(max(memory, work.PageSize) / work.PageSize * work.PageSize), configs: make(chan dirtyConfig)}
		for at := 0; at < len(b.writer.memory); at += work.PageSize {
			b.writer.fillPage(at)
		}
		go b.writer.run()
	}
	o.runLength = max(o.runLength, 1)
	b.writer.configs <- o
	return nil
}

// fillPage fills a page with data that compresses to about half, like typical data: every other
// 64-bit word is random.
func (d *dirtier) fillPage(at int) {
	seed := rand.Uint64()
	for i := at; i < at+work.PageSize; i += 16 {
		seed = seed*6364136223846793005 + 1442695040888963407
		binary.LittleEndian.PutUint64(d.memory[i:], seed)
	}
}

// run wakes every 5 ms and writes the pages that are due. After a pause it catches up on at most
// 0.1 s of writes.
func (d *dirtier) run() {
	ticker := time.NewTicker(5 * time.Millisecond)
	config, area, written, due, last := dirtyConfig{runLength: 1}, 0, 0, 0.0, time.Now()
	for {
		select {
		case config = <-d.configs:
			due, written = 0, 0
		case at := <-ticker.C:
			due += float64(config.rate) * min(at.Sub(last).Seconds(), 0.1)
			last = at
		}
		for ; due >= work.PageSize; due -= work.PageSize {
			d.fillPage((area + written*work.PageSize) % len(d.memory))
			if written++; written == config.runLength {
				area, written = (area+7919*config.runLength*work.PageSize)%len(d.memory), 0
			}
		}
	}
}

// disk is the device that /write writes to.
const disk = "/dev/vdb"

// write issues direct, synchronous disk writes of size bytes at the given queue depth, until the
// duration span has passed.
func (b *generator) write(size, depth int, random bool, span time.Duration) (loadResult, error) {
	file, err := os.OpenFile(disk, os.O_RDWR|unix.O_DIRECT|unix.O_DSYNC, 0)
	if err != nil {
		return loadResult{}, err
	}
	defer file.Close()
	end, err := file.Seek(0, 2)
	if err != nil || size <= 0 || depth <= 0 || int64(size) > end {
		return loadResult{}, errors.Join(errors.New("size or depth makes no sense"), err)
	}
	slots := end / int64(size)
	var mu sync.Mutex
	var result loadResult
	next := int64(0)
	nextOffset := func(took time.Duration) int64 {
		mu.Lock()
		defer mu.Unlock()
		if took > 0 {
			result.Took = append(result.Took, float64(took.Nanoseconds())/1000)
		}
		if next = (next + 1) % slots; random {
			next = rand.Int64N(slots)
		}
		return next * int64(size)
	}
	var writers sync.WaitGroup
	failed := make(chan error, depth)
	began := time.Now()
	for range depth {
		writers.Go(func() {
			content := work.PageAlignedBuffer(size)
			for i := range content {
				content[i] = byte(rand.Uint32())
			}
			for at := nextOffset(0); time.Since(began) < span; {
				content[0]++
				start := time.Now()
				if _, err := file.WriteAt(content, at); err != nil {
					failed <- err
					return
				}
				at = nextOffset(time.Since(start))
			}
		})
	}
	writers.Wait()
	close(failed)
	return result, <-failed
}

// sqlite is a sqlite3 process that keeps the database open between requests.
type sqlite struct {
	in  io.Writer
	out *bufio.Reader
}

// rows is the size of the table whose rows are updated at random.
const rows = 20000

// schema creates a table of a few megabytes, and enables a write-ahead log that is synced on every
// commit.
const schema = `pragma journal_mode=wal; pragma synchronous=full;
create table if not exists account(id integer primary key, balance integer, note text);
create table if not exists journal(id integer primary key, account integer, note text);
with recursive n(i) as (select 1 union all select i+1 from n where i < %d)
insert or ignore into account select i, 0, hex(randomblob(64)) from n;
select 'ready';
`

func openSQLite() (*sqlite, error) {
	cmd := exec.Command("/usr/bin/sqlite3", "-batch", "/data/bench.db")
	in, err := cmd.StdinPipe()
	if err != nil {
		return nil, err
	}
	out, err := cmd.StdoutPipe()
	if err != nil {
		return nil, err
	}
	cmd.Stderr = os.Stdout
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	s := &sqlite{in: in, out: bufio.NewReader(out)}
	return s, s.do(fmt.Sprintf(schema, rows), "ready")
}

// do sends statements to sqlite3 and waits until sqlite3 prints a line that equals sentinel.
func (s *sqlite) do(statements, sentinel string) error {
	if _, err := io.WriteString(s.in, statements); err != nil {
		return err
	}
	for {
		line, err := s.out.ReadString('\n')
		if err != nil {
			return errors.Join(errors.New("sqlite3 has ended"), err)
		}
		if strings.TrimSpace(line) == sentinel {
			return nil
		}
	}
}

// transactions commits transactions sequentially until the duration span has passed. Each inserts a
// row into one table and updates a random row in another.
func (b *generator) transactions(span time.Duration) (result loadResult, err error) {
	if b.sqlite == nil {
		if b.sqlite, err = openSQLite(); err != nil {
			return result, err
		}
	}
	for began := time.Now(); time.Since(began) < span; {
		start, id := time.Now(), 1+rand.IntN(rows)
		err := b.sqlite.do(fmt.Sprintf("begin; insert into journal(account, note) values(%d, hex(randomblob(50))); "+
			"update account set balance = balance + 1, note = hex(randomblob(64)) where id = %d; commit; select 'done';\n", id, id), "done")
		if err != nil {
			return result, err
		}
		result.Took = append(result.Took, float64(time.Since(start).Nanoseconds())/1000)
		// Trim the journal table occasionally, because the disk is small.
		if id%512 == 0 {
			if err := b.sqlite.do("delete from journal where id < (select max(id) from journal) - 2000; select 'swept';\n", "swept"); err != nil {
				return result, err
			}
		}
	}
	return result, nil
}
