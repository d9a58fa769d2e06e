/* The quantizer of codec.py and columns.py, a block at a time. cpu_codec.py checks all sizes. */
#include "cpu.h"

enum { BLOCK = 64, MAX_SHIFT = 15, MAX_EXPONENT = 253 };
enum { FP32, BF16, FP16 };

/* The Run of columns.py, and where its header and its blocks lie in a message and a residual. */
typedef struct {
    int64_t start;
    int64_t length;
    int64_t columns;
    int64_t origin;
    int64_t size;
    int64_t gap;
    int64_t width;
    int64_t header_rows;
    int64_t header;
    int64_t row;
    int64_t block;
} Run;

/* A row of scratch space has `pitch` values, which hold any run's columns and a block more. */
typedef struct {
    int64_t bits;
    int64_t column_scales;
    int64_t kept_levels;
    int64_t pitch;
    int64_t count;
    Run runs[];
} Layout;

/* A block that is ready to be encoded. Its scale is NaN unless all values are finite. */
typedef struct {
    const float *values;
    const float *factors;
    float scale;
    int flushes;
} Block;

/* Some messages, `stride` bytes apart, and the mean_factors() of their number. */
typedef struct {
    const uint8_t *first;
    int64_t count;
    int64_t stride;
    float before;
    float after;
} Received;

#define EACH_RUN for (const Run *run = layout->runs; run < layout->runs + layout->count; run++)
/* Visit the blocks of `length` values, with the column at which each begins. */
#define EACH_BLOCK(length, columns)                                                   \
    for (int64_t at = 0, column = 0, period = MAX(columns, 1), turn = BLOCK % period; \
         at < length; at += BLOCK, column += column + turn < period ? turn : turn - period)

INLINE int32_t magnitude(float value) { return bits_of(value) & 0x7FFFFFFF; }
INLINE float inverse(float power_of_two) { return from_bits((254 << 23) - bits_of(power_of_two)); }
INLINE float clamp(float value, float most) { return MAX(MIN(value, most), -most); }

INLINE float from_fp16(uint32_t half) {
    int32_t size = half & 0x7FFF;
    float normal = from_bits((size << 13) + ((size < 0x7C00 ? 112 : 224) << 23));
    return from_bits(bits_of(size < 0x400 ? size * 0x1p-24f : normal) | (half & 0x8000) << 16);
}

INLINE uint16_t to_fp16(float value) {
    int32_t size = MIN(magnitude(value), magnitude(65504)); /* a scale was rounded up */
    uint32_t normal = (size - (112 << 23) + 0xFFF + (size >> 13 & 1)) >> 13;
    uint32_t subnormal = bits_of(from_bits(size) + 0.5f) - bits_of(0.5f);
    uint32_t half = (size < 113 << 23 ? subnormal : normal) | (bits_of(value) >> 16 & 0x8000);
    return value == value ? half : 0x7E00;
}

/* Return the block at `at` in fp32, padded with zeros if fewer than BLOCK values are `left`.
   It points into `flat` if that holds a whole block in fp32, and otherwise to `copy`. */
INLINE const float *load(const void *flat, int kind, int64_t at, int64_t left, float *copy) {
    const uint16_t *half = (const uint16_t *)flat + at;
    int count = MIN(left, BLOCK);
    if (count < BLOCK) memset(copy, 0, BLOCK * sizeof *copy);
    else if (kind == FP32) return (const float *)flat + at;
    if (kind == FP32) memcpy(copy, (const float *)flat + at, count * sizeof *copy);
    if (kind == BF16) EACH(i, count) copy[i] = from_bf16(half[i]);
    if (kind == FP16) EACH(i, count) copy[i] = from_fp16(half[i]);
    return copy;
}

/* Prefetch a block. That never faults, so the block may lie beyond the end of `flat`. */
INLINE void prefetch(const void *flat, int kind, int64_t at) {
    EACH(i, 4) __builtin_prefetch((void *)((uintptr_t)flat + (at + 16 * i) * (kind ? 2 : 4)), 0, 1);
}

INLINE void store(const float *values, void *flat, int kind, int64_t at, int count) {
    uint16_t *half = (uint16_t *)flat + at;
    if (kind == FP32) memcpy((float *)flat + at, values, count * sizeof *values);
    if (kind == BF16) EACH(i, count) half[i] = to_bf16(values[i]);
    if (kind == FP16) EACH(i, count) half[i] = to_fp16(values[i]);
}

/* Return where a run's value number `at` lies in the flat tensor. */
INLINE int64_t position(const Run *run, int64_t at) {
    return run->start + at + (run->gap ? at / run->width * run->gap : 0);
}

INLINE int64_t row_bytes(int bits) { return BLOCK / 8 * bits + 2; }

INLINE int64_t row_at(const Layout *layout, const Run *run, int64_t at) {
    return (run->row + at / BLOCK) * row_bytes(layout->bits);
}

/* Write a row: the lowest bits of each code, and then the scale or the top. */
INLINE void pack(const int32_t *codes, uint16_t last, int bits, uint8_t *restrict row) {
    union { uint8_t bytes[BLOCK]; uint16_t pairs[BLOCK / 2]; uint32_t fours[BLOCK / 4]; } low;
    EACH(i, BLOCK) low.bytes[i] = codes[i];
    if (bits == 8) memcpy(row, low.bytes, BLOCK);
    if (bits == 4) EACH(i, BLOCK / 2) row[i] = (low.pairs[i] & 15) | (low.pairs[i] >> 4 & 0xF0);
    if (bits == 2) EACH(i, BLOCK / 4) {
        uint32_t four = low.fours[i] & 0x03030303;
        four |= four >> 6;
        row[i] = four | four >> 12;
    }
    memcpy(row + BLOCK / 8 * bits, &last, 2);
}

/* Write the exponent of each column of a run's gradient, and return the top. */
INLINE int find_exponents(const void *flat, int kind, const Run *run, int32_t *restrict found) {
    float copy[BLOCK];
    memset(found, 0, (run->columns + BLOCK) * sizeof *found);
    EACH_BLOCK(run->size, run->columns) {
        const float *values = load(flat, kind, run->origin + at, run->size - at, copy);
        EACH(i, BLOCK) found[column + i] = MAX(found[column + i], magnitude(values[i]));
    }
    /* A block may reach past the last column. Fold those values back onto the first columns. */
    for (int i = BLOCK - 1; i >= 0; i--) found[i] = MAX(found[i], found[run->columns + i]);
    int top = 0;
    EACH(j, run->columns) {
        found[j] = MIN(found[j] >> 23, MAX_EXPONENT);
        top = MAX(top, found[j]);
    }
    return top;
}

/* Write a run's header from `count` exponents, cyclically from number `first` on. */
INLINE void write_header(
    const Run *run, int bits, const int32_t *exponents, int64_t first, int64_t count, int top,
    uint8_t *header
) {
    int32_t shifts[BLOCK];
    EACH(row, run->header_rows) {
        EACH(i, BLOCK) shifts[i] = MIN(top - exponents[first++ % count], MAX_SHIFT);
        if (bits == 2) {
            pack(shifts, top, 2, header + 2 * row * row_bytes(2));
            EACH(i, BLOCK) shifts[i] >>= 2;
            pack(shifts, top, 2, header + (2 * row + 1) * row_bytes(2));
        } else {
            pack(shifts, top, 4, header + row * row_bytes(4));
        }
    }
}

INLINE int shift_at(const uint8_t *header, int bits, int64_t j) {
    if (bits != 2) return header[j / BLOCK * row_bytes(4) + j % BLOCK / 2] >> j % 2 * 4 & 15;
    const uint8_t *lower = header + j / BLOCK * 2 * row_bytes(2) + j % BLOCK / 4;
    const uint8_t *upper = lower + row_bytes(2);
    return (*lower >> j % 4 * 2 & 3) | (*upper >> j % 4 * 2 & 3) << 2;
}

/* Write 2^-shift for a run's columns, and cyclically for a block more; 1 without a header. */
INLINE void read_factors(
    const Run *run, int bits, int has_header, const uint8_t *header, float *factors
) {
    EACH(j, run->width + BLOCK) {
        int shift = has_header && run->width ? shift_at(header, bits, j % run->width) : 0;
        factors[j] = from_bits((127 - shift) << 23);
    }
}

INLINE int32_t least_scale(const Layout *layout) {
    return magnitude(layout->column_scales ? 0x1p-101f : 0x1p-116f);
}

/* Bring a scale into its range, and round it up to bf16. */
INLINE float rounded_up(const Layout *layout, float scale, float most) {
    int32_t bits = MIN(MAX(magnitude(scale), least_scale(layout)), magnitude(most));
    return from_bits((bits + 0xFFFF) & 0xFFFF0000);
}

/* Return the scale of a finite block for 2 bits. Positive floats are ordered as their bits are. */
INLINE float signed_scale(const Layout *layout, const float *values, const float *factors) {
    int32_t above = least_scale(layout);
    int32_t below = above;
    EACH(i, BLOCK) {
        int32_t bits = bits_of(values[i] * inverse(factors[i]));
        above = MAX(above, bits);
        below = MAX(below, bits ^ INT32_MIN);
    }
    float far = from_bits(MAX(above, below));
    float near = from_bits(MIN(above, below));
    float size = rounded_up(layout, MAX(far / 2, near / 1.5f), 255 * 0x1p119f);
    return from_bits(bits_of(size) | (uint32_t)(above > below) << 31);
}

/* Find a block's scale, and whether its subnormal numbers have to be flushed to zero. */
INLINE Block scaled(const Layout *layout, const float *values, const float *factors) {
    int32_t largest = 0;
    int32_t least = INT32_MAX;
    EACH(i, BLOCK) {
        int32_t size = magnitude(values[i] * inverse(factors[i]));
        largest = MAX(largest, size);
        least = MIN(least, size);
    }
    float scale;
    if (largest >= magnitude(INFINITY)) scale = NAN;
    else if (layout->bits == 2) scale = signed_scale(layout, values, factors);
    else if (layout->bits == 4) scale = rounded_up(layout, from_bits(largest) / 7, 145 * 0x1p118f);
    else scale = rounded_up(layout, from_bits(largest) / 127, 0x1p121f);
    /* Unless a value or its quotient is below 2^-99, a subnormal residual changes neither. */
    int flushes = least <= MAX(largest, magnitude(1 << MAX_SHIFT)) - (99 << 23);
    return (Block){values, factors, scale, flushes};
}

INLINE float in_steps(float value, float step, int flushes) {
    float quotient = value / step;
    return if_(!flushes | (MIN(magnitude(value), magnitude(quotient)) >= 1 << 23), quotient);
}

/* Compute a block's codes and rounding errors, and update its residual. Callers pass `flushes` as
   a constant, so that most blocks get a loop with half as many operations. */
INLINE void quantize(
    const Layout *layout, Block block, int flushes, float *restrict residual,
    int32_t *restrict codes, float *restrict errors
) {
    float levels = (1 << (layout->bits - 1)) - 1;
    float lowest = layout->bits == 2 ? -2 : -levels;
    float most = layout->kept_levels;
    float one = MIN(most, 1); /* GCC would compare with a constant in a branch */
    EACH(i, BLOCK) {
        float step = block.scale * block.factors[i];
        float own = in_steps(block.values[i], step, flushes);
        int is_sent = !flushes | (own != 0);
        float kept = if_(is_sent, clamp(in_steps(residual[i], step, flushes), most));
        float fed = clamp(kept, one);
        float wanted = own + fed;
        float rounded = MAX(MIN(wanted, levels), lowest) + 0x1.8p23f; /* it ends with the code */
        codes[i] = bits_of(rounded);
        errors[i] = wanted - (rounded - 0x1.8p23f);
        float left = if_(!is_sent, residual[i] + 0); /* the sum turns -0 into 0 */
        residual[i] = left + (errors[i] + (kept - fed)) * step;
    }
}

/* Write a block's row. For `sums`, the error is measured after the shifts of `measured`. */
INLINE void encode_block(
    const Layout *layout, Block block, float *residual, uint8_t *row, const float *measured,
    double *sums
) {
    int32_t codes[BLOCK];
    float errors[BLOCK];
    float scale = block.scale;
    float lost = 0;
    float all = 0;
    if (isnan(scale)) {
        EACH(i, BLOCK) {
            codes[i] = 0;
            residual[i] += 0; /* which turns -0 into 0 */
        }
    } else if (block.flushes) {
        quantize(layout, block, 1, residual, codes, errors);
    } else {
        quantize(layout, block, 0, residual, codes, errors);
    }
    pack(codes, bits_of(scale) >> 16, layout->bits, row);
    if (!sums || isnan(scale)) return;
#pragma omp simd reduction(+ : lost, all)
    EACH(i, BLOCK) {
        float weight = block.factors[i] * inverse(measured[i]);
        float own = fabsf(in_steps(block.values[i], scale * block.factors[i], 1)) * weight;
        float error = MIN(fabsf(errors[i]) * weight, own);
        lost += error * error;
        all += own * own;
    }
    sums[0] += (double)lost * scale * scale;
    sums[1] += (double)all * scale * scale;
}

/* Write or add the values of a row. Eight codes of 2 or 4 bits make a word, and a vector. */
INLINE void decode_row(
    const uint8_t *row, int bits, const float *factors, float before, int adds, float *restrict sum
) {
    static const uint32_t to_top[] = {1 << 28, 1 << 24, 1 << 20, 1 << 16, 1 << 12, 1 << 8, 16, 1};
    float scale = from_bf16(word_at(row + BLOCK / 8 * bits)) * before;
    if (bits == 8) EACH(i, BLOCK) sum[i] = (adds ? sum[i] : 0) + (int8_t)row[i] * scale;
    if (bits == 2) EACH(w, BLOCK / 8) {
        static const uint32_t two_to_top[] = {
            1 << 30, 1 << 28, 1 << 26, 1 << 24, 1 << 22, 1 << 20, 1 << 18, 1 << 16,
        };
        uint32_t word = word_at(row + 2 * w);
#pragma omp simd
        EACH(i, 8) {
            float value = ((int32_t)(word * two_to_top[i]) >> 30) * factors[8 * w + i] * scale;
            sum[8 * w + i] = (adds ? sum[8 * w + i] : 0) + value; /* the sum turns -0 into 0 */
        }
    }
    if (bits == 4) EACH(w, BLOCK / 8) {
        uint32_t word;
        memcpy(&word, row + 4 * w, 4);
#pragma omp simd
        EACH(i, 8) {
            float value = ((int32_t)(word * to_top[i]) >> 28) * factors[8 * w + i] * scale;
            sum[8 * w + i] = adds ? sum[8 * w + i] + value : value;
        }
    }
}

/* Write the mean of the blocks at `row`; each sender has a row of `factors`. */
INLINE void decode_block(
    const Layout *layout, Received from, int64_t row, const float *factors, float *mean
) {
    decode_row(from.first + row, layout->bits, factors, from.before, 0, mean);
    EACH(_, from.count - 1) {
        row += from.stride;
        factors += layout->pitch;
        decode_row(from.first + row, layout->bits, factors, from.before, 1, mean);
    }
    if (from.after != 1) EACH(i, BLOCK) mean[i] *= from.after;
}

/* Encode all runs. Those of a gradient follow each other, so the gradient is still in the cache
   from the search for its exponents. */
KERNEL(encode, (layout, scratch, flat, kind, residual, message, sums),
    const Layout *layout, float *scratch, const void *flat, int64_t kind, float *residual,
    uint8_t *message, double *sums
) {
    int64_t pitch = layout->pitch;
    int bits = layout->bits;
    int64_t known = -1;
    int64_t top = 0;
    float *factors = scratch;
    float *measured = scratch + pitch;
    float copies[2][BLOCK];
    int32_t *exponents = (int32_t *)(scratch + 2 * pitch);
    EACH_RUN {
        uint8_t *header = message + run->header * row_bytes(bits);
        if (!layout->column_scales) header = (uint8_t *)(scratch + 3 * pitch);
        if (run->width && (layout->column_scales || sums)) {
            if (known != run->origin) top = find_exponents(flat, kind, run, exponents);
            known = run->origin;
            write_header(run, bits, exponents, run->start - run->origin, run->columns, top, header);
        }
        read_factors(run, bits, layout->column_scales, header, factors);
        if (sums) read_factors(run, bits, 1, header, measured);
        /* Computing a scale has a long latency, so the loop starts it one block ahead. */
        Block block = {0};
        Block next = {0};
        EACH_BLOCK(run->length + BLOCK, run->width) {
            int64_t left = run->length - at;
            int64_t last = at - BLOCK;
            float *copy = copies[at / BLOCK % 2];
            prefetch(flat, kind, position(run, at) + run->size); /* for the next exponents */
            if (left > 0) {
                const float *values = load(flat, kind, position(run, at), left, copy);
                next = scaled(layout, values, factors + column);
            }
            if (last >= 0)
                encode_block(layout, block, residual + run->block * BLOCK + last,
                             message + row_at(layout, run, last), block.factors + pitch, sums);
            block = next;
        }
    }
}

KERNEL(average, (layout, scratch, received, senders, stride, before, after, residual, message),
    const Layout *layout, float *scratch, const uint8_t *received, int64_t senders, int64_t stride,
    float before, float after, float *residual, uint8_t *message
) {
    Received from = {received, senders, stride, before, after};
    int bits = layout->bits;
    float *factors = scratch + senders * layout->pitch;
    float mean[BLOCK];
    int32_t *exponents = (int32_t *)(factors + layout->pitch);
    EACH_RUN {
        int64_t count = layout->column_scales * run->header_rows * BLOCK;
        int64_t top = 0;
        EACH(sender, senders) {
            const uint8_t *header = received + sender * stride + run->header * row_bytes(bits);
            read_factors(run, bits, count > 0, header, scratch + sender * layout->pitch);
            EACH(j, count) {
                int theirs = word_at(header + row_bytes(bits) - 2);
                int exponent = theirs - shift_at(header, bits, j);
                exponents[j] = sender ? MAX(exponents[j], exponent) : exponent;
                top = MAX(top, theirs);
            }
        }
        uint8_t *header = message + run->header * row_bytes(bits);
        if (count) write_header(run, bits, exponents, 0, count, top, header);
        read_factors(run, bits, count > 0, header, factors);
        EACH_BLOCK(run->length, run->width) {
            int64_t row = row_at(layout, run, at);
            decode_block(layout, from, row, scratch + column, mean);
            encode_block(layout, scaled(layout, mean, factors + column),
                         residual + run->block * BLOCK + at, message + row, NULL, NULL);
        }
    }
}

KERNEL(decode, (layout, scratch, received, senders, stride, before, after, flat, kind),
    const Layout *layout, float *scratch, const uint8_t *received, int64_t senders, int64_t stride,
    float before, float after, void *flat, int64_t kind
) {
    Received from = {received, senders, stride, before, after};
    int bits = layout->bits;
    float copy[BLOCK];
    EACH_RUN {
        EACH(sender, senders) {
            const uint8_t *header = received + sender * stride + run->header * row_bytes(bits);
            float *factors = scratch + sender * layout->pitch;
            read_factors(run, bits, layout->column_scales, header, factors);
        }
        EACH_BLOCK(run->length, run->width) {
            int count = MIN(run->length - at, BLOCK);
            float *mean = kind == FP32 && count == BLOCK ? (float *)flat + position(run, at) : copy;
            decode_block(layout, from, row_at(layout, run, at), scratch + column, mean);
            if (mean == copy) store(copy, flat, kind, position(run, at), count);
        }
    }
}
