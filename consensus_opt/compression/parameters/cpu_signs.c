/* The one-bit quantizer of signs.py, a block at a time. cpu_signs.py checks all sizes. */
#include "cpu.h"

enum { BLOCK = 256, BLOCK_BYTES = 34, LANES = 8, CACHE_LINE = 64 };

/* A row of `Blocks.addresses`. The kernels that take these serve only parameters in fp32. */
typedef struct { int64_t address; int64_t dtype; } Place;
INLINE float *values_at(Place place) { return (float *)(intptr_t)place.address; }

/* Let a block arrive from memory while another is computed. An invalid address does no harm. */
INLINE void prefetch(const float *block) {
    EACH(j, BLOCK * 4 / CACHE_LINE) __builtin_prefetch((void *)((intptr_t)block + j * CACHE_LINE));
}

/* Sum a block in four vectors of partial sums. That is the order in which torch adds on x86-64,
   so both round alike. */
INLINE float sum_of(const float *values) {
    enum { VECTORS = 4 };
    float sums[VECTORS * LANES] = {0};
    float total = 0;
    EACH(j, BLOCK / LANES / VECTORS) EACH(i, VECTORS * LANES) sums[i] += *values++;
    EACH(j, VECTORS - 1) EACH(i, LANES) sums[i] += sums[(j + 1) * LANES + i];
    EACH(i, LANES) total += sums[i];
    return total;
}

/* Write or add what a row stands for, times 1 or -1. */
INLINE void decode_row(const uint8_t *row, int adds, float sign, float *restrict values) {
    static const int32_t masks[] = {1, 2, 4, 8, 16, 32, 64, 128};
    int code = word_at(row + BLOCK / 8);
    float set = from_bf16(code & -2) * sign;
    float unset = set * ((code & 1) - 1);
    EACH(j, BLOCK / 8) {
        int32_t byte = row[j];
#pragma omp simd
        EACH(i, 8) {
            float level = byte & masks[i] ? set : unset;
            values[8 * j + i] = adds ? values[8 * j + i] + level : level;
        }
    }
}

INLINE void decode_block(const uint8_t *row, int64_t blocks, int bits, float *values) {
    decode_row(row, 0, 1, values);
    EACH(_, bits - 1) {
        row += blocks * BLOCK_BYTES;
        decode_row(row, 1, 1, values);
    }
}

INLINE void encode_row(const float *values, float length, float gain, int is_dense, uint8_t *row) {
    float sizes[BLOCK];
    float squares[BLOCK];
    float signed_squares[BLOCK];
    int32_t others = 0;
    EACH(i, BLOCK) {
        sizes[i] = fabsf(values[i]);
        others += values[i] != 0;
        squares[i] = values[i] * values[i];
        signed_squares[i] = sizes[i] * values[i];
    }
    float total = sum_of(sizes);
    float mean = total / MAX(length, 1);
    float typical = MIN(MIN(sum_of(squares) / total, total), 1e36f); /* 0 / 0 is not less */
    int is_negative = sum_of(signed_squares) < 0;
    int is_one_sided = (others < length && !is_dense) || mean <= 0.3f * typical || typical == 1e36f;
    float scale = (is_one_sided ? typical : mean * gain) * (is_negative ? -1 : 1);
    float threshold = scale * is_one_sided * 0.5f;
    union { uint8_t bytes[BLOCK]; uint64_t words[BLOCK / 8]; } is_set;
    EACH(i, BLOCK) is_set.bytes[i] = (values[i] > threshold) ^ is_negative;
    EACH(j, BLOCK / 8) row[j] = is_set.words[j] * 0x0102040810204080 >> 56; /* a bit of each byte */
    uint16_t code = (to_bf16(scale) & -2) + is_one_sided;
    memcpy(row + BLOCK / 8, &code, 2);
}

/* Write a row for each bit. This overwrites the values with what the earlier bits have left. */
INLINE void encode_block(
    float *left, float length, float gain, int is_dense, uint8_t *row, int64_t blocks, int bits
) {
    EACH(bit, bits) {
        encode_row(left, length, bit ? 1 : gain, is_dense, row);
        if (bit + 1 == bits) break;
        decode_row(row, 1, -1, left);
        for (int i = MAX((int)length, 0); i < BLOCK; i++) left[i] *= 0;
        row += blocks * BLOCK_BYTES;
    }
}

KERNEL(encode, (values, lengths, gain, message, is_dense, blocks, bits),
    const float *values, const float *lengths, float gain, uint8_t *message,
    const uint8_t *is_dense, int64_t blocks, int64_t bits
) {
    float left[BLOCK];
    for (int64_t b = 0; b < blocks; b++, message += BLOCK_BYTES) {
        memcpy(left, values + b * BLOCK, sizeof left);
        encode_block(left, lengths[b], gain, is_dense && is_dense[b], message, blocks, bits);
    }
}

KERNEL(pack, (places, lengths, reference, gain, message, blocks, bits),
    const Place *places, const float *lengths, const float *reference, float gain,
    uint8_t *message, int64_t blocks, int64_t bits
) {
    float left[BLOCK];
    for (int64_t b = 0; b < blocks; b++, reference += BLOCK, message += BLOCK_BYTES) {
        const float *x = values_at(places[b]);
        int64_t length = lengths[b];
        if (length < BLOCK) memset(left, 0, sizeof left);
        EACH(i, length) {
            float difference = x[i] - reference[i];
            left[i] = if_(fabsf(difference) < INFINITY, difference);
        }
        prefetch(values_at(places[MIN(b + 1, blocks - 1)]));
        prefetch(reference + BLOCK);
        encode_block(left, lengths[b], gain, 0, message, blocks, bits);
    }
}

KERNEL(decode, (message, values, count, blocks, bits),
    const uint8_t *message, float *values, int64_t count, int64_t blocks, int64_t bits
) {
    EACH(_, count) {
        EACH(b, blocks) decode_block(message + b * BLOCK_BYTES, blocks, bits, values + b * BLOCK);
        message += bits * blocks * BLOCK_BYTES;
        values += blocks * BLOCK;
    }
}

INLINE void advance_block(
    float *restrict reference, const uint8_t *own, const uint8_t *theirs, int is_pair,
    float factor, float *restrict change, int64_t blocks, int bits
) {
    float ours[BLOCK];
    float mean[BLOCK];
    decode_block(own, blocks, bits, ours);
    decode_block(theirs, blocks, bits, mean);
    EACH(i, BLOCK) change[i] = mean[i] - ours[i];
    if (is_pair) EACH(i, BLOCK) mean[i] += ours[i];
    EACH(i, BLOCK) reference[i] += mean[i] * factor;
}

KERNEL(advance, (reference, own, theirs, is_pair, factor, change, blocks, bits),
    float *restrict reference, const uint8_t *own, const uint8_t *theirs, int64_t is_pair,
    float factor, float *restrict change, int64_t blocks, int64_t bits
) {
    for (int64_t b = 0; b < blocks; b++, reference += BLOCK, change += BLOCK) {
        int64_t row = b * BLOCK_BYTES;
        advance_block(reference, own + row, theirs + row, is_pair, factor, change, blocks, bits);
    }
}

KERNEL(apply, (places, lengths, reference, own, theirs, is_pair, factor, strength, blocks, bits),
    const Place *places, const float *lengths, float *reference, const uint8_t *own,
    const uint8_t *theirs, int64_t is_pair, float factor, float strength, int64_t blocks,
    int64_t bits
) {
    float change[BLOCK];
    for (int64_t b = 0; b < blocks; b++, reference += BLOCK) {
        float *x = values_at(places[b]);
        int64_t length = lengths[b];
        int64_t row = b * BLOCK_BYTES;
        prefetch(values_at(places[MIN(b + 1, blocks - 1)]));
        prefetch(reference + BLOCK);
        advance_block(reference, own + row, theirs + row, is_pair, factor, change, blocks, bits);
        EACH(i, length) x[i] += strength * change[i];
    }
}
