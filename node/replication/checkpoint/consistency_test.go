package checkpoint

import (
	"encoding/binary"
	"fmt"
	"os"
	"slices"
)

// writerLog lists the writes of one simulated writer in order. The writer waits for each write
// before it starts the next. Times are values of the writeHistory's logical clock, and done is 0
// for an unacknowledged write.
type writerLog []*timedWrite

type timedWrite struct {
	sectorWrite
	begun, done int
}

// logStart records that a writer has started a write.
func (l *writeHistory) logStart(writer int, w sectorWrite) *timedWrite {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.writerLogs == nil {
		l.writerLogs = map[int]writerLog{}
	}
	l.tick++
	t := &timedWrite{sectorWrite: w, begun: l.tick}
	l.writerLogs[writer] = append(l.writerLogs[writer], t)
	return t
}

func (l *writeHistory) logDone(t *timedWrite) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.tick++
	t.done = l.tick
}

// checkCrashConsistent returns an error unless the images match the guest's disks at some point in
// time. The images must contain a prefix of each writer's writes and at most part of the next
// write. They must not contain a write that started after a missing write was acknowledged.
func (l *writeHistory) checkCrashConsistent(images []DiskImage) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	content := map[string][]uint64{}
	for _, image := range images {
		raw, err := os.ReadFile(image.Path)
		if err != nil {
			return err
		}
		for at := 0; at < len(raw); at += sector {
			content[image.Name] = append(content[image.Name], binary.LittleEndian.Uint64(raw[at:]))
		}
	}
	var prefixes [][]int // for each writer, the prefix lengths that match the images
	var logs []writerLog
	for writer, s := range l.writerLogs {
		matches := s.matchingPrefixes(content)
		if len(matches) == 0 {
			return fmt.Errorf("what writer %d wrote (%d writes) is of no moment", writer, len(s))
		}
		prefixes, logs = append(prefixes, matches), append(logs, s)
	}
	if !canCoincide(logs, prefixes, nil) {
		return fmt.Errorf("what the writers wrote is of different moments: %v", prefixes)
	}
	return nil
}

// matchingPrefixes returns the numbers of writes after which the disks could have had this content.
func (s writerLog) matchingPrefixes(content map[string][]uint64) (matches []int) {
	type sectorKey struct {
		disk string
		at   int
	}
	wrong := map[sectorKey]bool{} // sectors in which the model differs from content
	model := map[sectorKey]uint64{}
	for _, w := range s {
		for at := w.first; at < w.first+w.count; at++ {
			if p := (sectorKey{w.disk, at}); content[w.disk][at] != 0 {
				wrong[p] = true
			}
		}
	}
	for k := 0; ; k++ {
		explained := 0
		if k < len(s) {
			for at := s[k].first; at < s[k].first+s[k].count; at++ {
				if wrong[sectorKey{s[k].disk, at}] && content[s[k].disk][at] == s[k].id {
					explained++
				}
			}
		}
		if len(wrong) == explained {
			matches = append(matches, k)
		}
		if k == len(s) {
			return matches
		}
		for at := s[k].first; at < s[k].first+s[k].count; at++ {
			p := sectorKey{s[k].disk, at}
			if model[p] = s[k].id; content[p.disk][p.at] != model[p] {
				wrong[p] = true
			} else {
				delete(wrong, p)
			}
		}
	}
}

// canCoincide reports whether one prefix per writer can be chosen so that all prefixes describe the
// same point in time.
func canCoincide(logs []writerLog, prefixes [][]int, chosen []int) bool {
	n := len(chosen)
	if n == len(logs) {
		newest, missing := 0, 1<<62
		for i, s := range logs {
			if chosen[i] > 0 {
				newest = max(newest, s[chosen[i]-1].begun)
			}
			if chosen[i] < len(s) && s[chosen[i]].done != 0 {
				missing = min(missing, s[chosen[i]].done)
			}
		}
		return newest < missing
	}
	return slices.ContainsFunc(prefixes[n], func(k int) bool { return canCoincide(logs, prefixes, append(chosen[:n:n], k)) })
}
