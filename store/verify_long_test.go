//go:build long

package store

import (
	"bytes"
	"math/rand/v2"
	"path/filepath"
	"testing"
)

func TestDamagedFiles(t *testing.T) {
	t.Parallel()
	dir := memoryDir(t)
	good := sample(t, dir)
	path := filepath.Join(dir, "damaged.db")
	random := rand.New(rand.NewPCG(5, 6))
	for range 400 {
		data := bytes.Clone(good)
		for range random.IntN(3) + 1 {
			page := random.IntN((len(data) + pageSize - 1) / pageSize)
			at := page * pageSize
			if random.IntN(4) > 0 { // mostly in the page and element headers
				at += random.IntN(200)
			} else {
				at += random.IntN(pageSize)
			}
			if at < len(data) {
				data[at] ^= byte(1 << random.IntN(8))
			}
		}
		tryDamaged(t, path, data)
	}
	// Overwrite whole pages with other pages, as a lost or misdirected write would.
	for range 100 {
		data := bytes.Clone(good)
		pages := len(data) / pageSize
		from, to := random.IntN(pages), random.IntN(pages)
		copy(data[to*pageSize:(to+1)*pageSize], good[from*pageSize:])
		tryDamaged(t, path, data)
	}
}
