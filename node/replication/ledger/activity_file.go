package ledger

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"os"
)

// ExtentSize is the granularity of the activity log in bytes, as in DRBD.
const ExtentSize = 4 << 20

// The activity log's file is the bitmap of each disk, in sectors that are written atomically.
// Every sector starts with a checksum that covers the log's ID, so a sector of another log
// counts as damage.
//
//	checksum (4) | sector number (4) | sector count (4) | extent base (4) | name (64) | bits
const (
	sectorSize    = 512
	sectorName    = 64
	sectorHeader  = 16 + sectorName
	sectorExtents = (sectorSize - sectorHeader) * 8
)

type sector []byte

func (s sector) checksum(id string) uint32 {
	return crc32.Update(crc32.Checksum([]byte(id), castagnoli), castagnoli, s[4:sectorSize])
}

func (s sector) seal(id string) { binary.LittleEndian.PutUint32(s, s.checksum(id)) }

// formatLog returns an empty log, and the first sector of each disk.
func formatLog(id string, disks []Disk) (content []byte, first []int64, err error) {
	for _, d := range disks {
		if len(d.Name) >= sectorName {
			return nil, nil, fmt.Errorf("the name of disk %s is too long for the activity log", d.Name)
		}
		first = append(first, int64(len(content)/sectorSize))
		for base := int64(0); base*ExtentSize < d.Size; base += sectorExtents {
			s := make(sector, sectorSize)
			binary.LittleEndian.PutUint32(s[4:], uint32(len(content)/sectorSize))
			binary.LittleEndian.PutUint32(s[12:], uint32(base))
			s[16] = byte(copy(s[17:sectorHeader], d.Name))
			content = append(content, s...)
		}
	}
	for at := 0; at < len(content); at += sectorSize {
		binary.LittleEndian.PutUint32(content[at+8:], uint32(len(content)/sectorSize))
		sector(content[at:]).seal(id)
	}
	return content, first, nil
}

var (
	errNoLog          = errors.New("it had no activity log")
	errInvalidatedLog = errors.New("its activity log was invalidated while no agent served it")
	errDamagedLog     = errors.New("its activity log is damaged or belongs to another run")
)

// readActivityLog returns the hot extents of the log with this ID.
func readActivityLog(path, id string) (ChunksByDisk, error) {
	if id == "" {
		return nil, errNoLog
	}
	content, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, errInvalidatedLog
	}
	if err != nil {
		return nil, fmt.Errorf("its activity log cannot be read: %w", err)
	}
	return parseLog(content, id)
}

func parseLog(content []byte, id string) (ChunksByDisk, error) {
	if len(content) == 0 || len(content)%sectorSize != 0 {
		return nil, errDamagedLog
	}
	hot := ChunksByDisk{}
	for n := range len(content) / sectorSize {
		s := sector(content[n*sectorSize:][:sectorSize])
		field := func(at int) int64 { return int64(binary.LittleEndian.Uint32(s[at:])) }
		if uint32(field(0)) != s.checksum(id) || field(4) != int64(n) || field(8) != int64(len(content)/sectorSize) || s[16] >= sectorName {
			return nil, errDamagedLog
		}
		disk := string(s[17:][:s[16]])
		for i, b := range s[sectorHeader:] {
			for bit := 0; b != 0; bit, b = bit+1, b>>1 {
				if b&1 != 0 {
					hot.Add(disk, (field(12)+int64(i*8+bit))*ExtentSize, ExtentSize)
				}
			}
		}
	}
	return hot, nil
}
