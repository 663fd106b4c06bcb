package seat

import (
	"strconv"
	"strings"

	"vmctl/ha"
)

// ID identifies a seat. Each change of pair increases Number by one.
type ID struct {
	UUID   string
	Number uint64
}

// Guest returns the ID under which a pair's voters know the seat. That of seat 0 is the plain UUID, so the records
// of a two-node cluster are valid as they are.
func (id ID) Guest() ha.GuestID {
	if id.Number == 0 {
		return ha.GuestID(id.UUID)
	}
	return ha.GuestID(id.UUID + "#" + strconv.FormatUint(id.Number, 10))
}

// Next returns the seat that follows id.
func (id ID) Next() ID { return ID{id.UUID, id.Number + 1} }

// Of is the inverse of ID.Guest.
func Of(guest ha.GuestID) ID {
	if uuid, digits, found := strings.Cut(string(guest), "#"); found {
		if number, err := strconv.ParseUint(digits, 10, 63); err == nil && digits[0] != '0' {
			return ID{uuid, number}
		}
	}
	return ID{UUID: string(guest)}
}
